package e2e

import (
	"errors"
	"os"
	"testing"

	"github.com/muster-hpc/muster/internal/hostpath"
	"github.com/muster-hpc/muster/tests/internal/parallelfs"
)

func TestFileVersionShowsAnotherNodesChange(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("needs root")
	}
	shared, err := parallelfs.Imitate(1, parallelfs.NFS)
	if err != nil {
		t.Fatal(err)
	}
	defer shared.Close()
	onServer, last := shared.Source+"/app.sif", ""
	for _, change := range []struct{ content, suffix string }{{"created", ""}, {"overwritten", ""}, {"renamed into place", ".new"}} {
		written := onServer + change.suffix
		if err := errors.Join(os.WriteFile(written, []byte(change.content), 0o644), os.Rename(written, onServer)); err != nil {
			t.Fatal(err)
		}
		version, err := hostpath.VersionOf(shared.Client(0) + "/app.sif")
		if err != nil || version.OnThisNode() == last {
			t.Errorf("the file was %s, but its version is the same: %v", change.content, err)
		}
		last = version.OnThisNode()
	}
}
