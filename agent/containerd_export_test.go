package agent_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/containerd/errdefs"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/snapshotter/snapshottertest"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

// export has the agent n0 unpack an image's lowest layer, and returns the files.
func (w *world) export(t *testing.T, image snapshottertest.Image) (map[string]string, error) {
	if os.Geteuid() != 0 {
		t.Skip("containerd's snapshots need root")
	}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	dir := t.TempDir()
	err := image.ExportLowest(ctx, filepath.Join(w.dir, "n0", "agent.sock"), dir)
	return sums(t, dir), err
}

func TestContainerdExportsDeletedImage(t *testing.T) {
	w := newWorld(t, 1<<10)
	w.start("n0", func(o *agent.Options) {
		o.ExitCode = func(err error) int {
			if errors.Is(err, origin.ErrNotFound) {
				return control.CodeNotFound
			}
			return control.CodeOther
		}
	})
	image := w.pulled()
	image.Manifest = string(ztoc.DigestOf([]byte("deleted")))
	if _, err := w.export(t, image); !errdefs.IsNotFound(err) {
		t.Errorf("got %v, want NotFound", err)
	}
}

// On a full disk, the cache is emptied between the layers of an image that leaves the snapshotter.
func TestContainerdExportsAfterEviction(t *testing.T) {
	for name, pinned := range map[string]bool{"layers pinned": true, "layers evicted": false} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t, 2<<20)
			n, image := w.start("n0", nil), w.pulled()
			if pinned {
				w.must(n.store.PutPin(store.Pin{Key: "image", Blobs: []ztoc.Digest{w.layers[0].Digest}}))
			}
			first, err := w.export(t, image)
			w.must(err)
			w.until(func() bool { // the job may still hold the blobs
				_, err := n.store.GC(store.GCOptions{Target: 1})
				w.must(err)
				usage, err := n.store.Usage()
				w.must(err)
				return w.jobs(n)[0].State.Done() && (pinned || usage.Used < 1<<20)
			})
			second, err := w.export(t, image)
			w.must(err)
			if len(first) == 0 || len(second) != len(first) {
				t.Errorf("%d files were exported, and then %d", len(first), len(second))
			}
		})
	}
}
