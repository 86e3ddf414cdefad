package shareddirs

import (
	"os"
	"testing"
)

// A read-only cover of the project would show the link's target as a read-only copy.
func TestMarkSpreadsThroughALink(t *testing.T) {
	project, cache := t.TempDir(), t.TempDir()
	if err := os.Symlink(cache, project+"/hf"); err != nil {
		t.Fatal(err)
	}
	l := Parse([]string{project + ":cache=" + project + "/hf"}, "/", "")
	if len(l.Dirs) != 2 || !l.Dirs[0].Cache || !l.Dirs[1].Cache {
		t.Errorf("%+v", l)
	}
}
