package image

import (
	"fmt"
	"io"
	"os"
	"testing"

	"github.com/muster-hpc/muster/lazyfs"
)

func withRuntimeFiles(o *Options) { o.RuntimeFiles = true }

// A server takes over the table of a live mount as it is, even if an older version built it without runtime files.
func TestTakeOverWithAndWithoutRuntimeFiles(t *testing.T) {
	w, s := newWorld(t, "escape"), newStore(t)
	for _, c := range []struct {
		files, squashfs bool
		extraLayers     int
	}{{false, false, 0}, {true, false, 1}, {false, true, 1}, {true, true, 2}} {
		old := w.open(s, func(o *Options) { o.RuntimeFiles, o.Squashfs = c.files, c.squashfs })
		table, err := os.Open(fmt.Sprintf("/proc/self/fd/%d", old.TableFile().Fd()))
		if err != nil {
			t.Fatal(err)
		}
		config := w.open(s, withRuntimeFiles, func(o *Options) { o.Table, o.Squashfs = table, c.squashfs }).Config()
		if _, err := lazyfs.New(config); err != nil || len(config.Layers) != len(old.Layers)+c.extraLayers {
			t.Errorf("%+v: %d layers, %v", c, len(config.Layers), err)
		}
	}
}

func TestRuntimeFilesShareTheWarmFile(t *testing.T) {
	w, s := newWorld(t, "escape"), newStore(t)
	im := w.open(s, withRuntimeFiles)
	p := lazyfs.Profile{Ranges: []lazyfs.ProfileRange{{End: 512}, {Layer: len(im.Layers), End: 16}}}
	im.keepProfile(p)
	c := im.Config()
	f, err := c.KeepWarm(func(to io.Writer) error { return lazyfs.WriteWarm(t.Context(), to, c.Layers, c.Blobs, p) })
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	if with, without := w.open(s, withRuntimeFiles).Start(), w.open(s).Start(); with != "warm" || without != "warm" {
		t.Errorf("the start is %q with runtime files and %q without", with, without)
	}
}
