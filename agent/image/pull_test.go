package image

import (
	"io"
	"sync"
	"testing"

	"github.com/muster-hpc/muster/agent/store"
)

func TestConcurrentOpensIndexOnce(t *testing.T) {
	for _, name := range []string{"gzip", "zstd-single"} { // the second is also derived
		t.Run(name, func(t *testing.T) {
			w, dir := newWorld(t, name), t.TempDir()
			opened, progress := make([]*Image, 6), make([]Progress, 6)
			var wg sync.WaitGroup
			for i := range opened {
				s, err := store.Open(dir, store.Options{}) // as in separate processes
				if err != nil {
					t.Fatal(err)
				}
				t.Cleanup(func() { s.Close() })
				wg.Go(func() {
					opened[i], err = w.try(s, func(o *Options) { o.Progress = &progress[i] })
					if err != nil {
						t.Error(err)
					}
				})
			}
			wg.Wait()
			if t.Failed() {
				return
			}
			for layer := range opened[0].Layers {
				builds := 0
				for _, im := range opened {
					if im.Layers[layer].Mode != ModeKept {
						builds++
					} else if err := readSpans(im, layer, io.Discard); err != nil {
						t.Error(err)
					}
				}
				if builds != 1 {
					t.Errorf("layer %d was indexed %d times", layer, builds)
				}
			}
			for i := range progress {
				if s := progress[i].Snapshot(); s.Pulled != s.PullTotal {
					t.Errorf("open %d shows %d of %d bytes", i, s.Pulled, s.PullTotal)
				}
			}
		})
	}
}
