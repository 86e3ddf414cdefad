package wrapper

import (
	"os"
	"testing"
)

func TestDotDotIsAmbiguousOnlyAfterALink(t *testing.T) {
	t.Chdir(t.TempDir())
	if err := os.MkdirAll("site/sub", 0o755); err != nil {
		t.Fatal(err)
	}
	for link, target := range map[string]string{"app.sif": "other.sif", "deep": "site/sub", "alias": "site"} {
		if err := os.Symlink(target, link); err != nil {
			t.Fatal(err)
		}
	}
	for path, want := range map[string]bool{
		"deep/../app.sif": true, "deep/app.sif": false, "site/sub/../app.sif": false, "alias/sub/../app.sif": false, "deep/../app.def": false,
	} {
		if isAmbiguous(path) != want {
			t.Errorf("%s: want %v", path, want)
		}
	}
}
