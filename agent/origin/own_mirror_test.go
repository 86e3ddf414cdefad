package origin_test

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/muster-hpc/muster/agent/origin"
)

func TestHasOwnMirror(t *testing.T) {
	file := filepath.Join(t.TempDir(), "registries.conf")
	t.Setenv("CONTAINERS_REGISTRIES_CONF", file)
	ref, _ := origin.ParseReference("127.0.0.1:1/app:1")
	for rule, want := range map[string]bool{
		"insecure = true": false, "location = '127.0.0.1:2'": true, "[[registry.mirror]]\nlocation = '127.0.0.1:2'": true,
	} {
		err := os.WriteFile(file, []byte("[[registry]]\nprefix = '127.0.0.1:1'\n"+rule), 0o600)
		if got := origin.HasOwnMirror(ref); got != want || err != nil {
			t.Errorf("%s: %v, %v", rule, got, err)
		}
	}
}
