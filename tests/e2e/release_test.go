package e2e

import (
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/muster-hpc/muster/tests/internal/release"
)

// What the wrapper of one version leaves in Apptainer's cache serves the other: no layer is downloaded again, and the image
// still starts by its name when the registry is down.
func TestReleaseSharesApptainersCache(t *testing.T) {
	t.Parallel()
	old := filepath.Join(tempDir(t, 0), "muster") // where an ordinary user can run it
	if out, err := exec.Command("install", release.Binary(t), old).CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	for name, versions := range map[string][2]string{"upgrade": {old, binary}, "rollback": {binary, old}} {
		t.Run(name, func(t *testing.T) {
			s := newCacheSite(t, coreutilsImage(t))
			s.download("MUSTER="+versions[0]+"\n"+activate+readData, "is mounted on.*in the image")
			later := "MUSTER=" + versions[1] + "\n" + activate
			if sent := s.download(later+readData, "in the image"); sent > probeBytes {
				t.Errorf("the registry has sent %d bytes", sent)
			}
			s.proxy.Down()
			s.download(later+"MUSTER_PULL=missing MUSTER_ORIGIN_RESOLVE_PATIENCE=1s "+readData, "in the image")
		})
	}
}
