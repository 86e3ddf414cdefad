package rootfs

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/memlimit"
	"github.com/muster-hpc/muster/lazyfs/tree"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/ztoc"
)

func layerOf(t *testing.T, scope layerindex.Scope, entries ...images.Entry) Layer {
	archive := images.Tar(entries...)
	z, _, err := ztoc.Build(bytes.NewReader(archive), ztoc.BuildOptions{})
	if err != nil {
		t.Fatal(err)
	}
	z.Blob = ztoc.DigestOf(archive)
	return NewLayer(origin.Descriptor{Digest: z.Blob, Size: z.BlobSize}, layerindex.Index{Ztoc: z, Scope: scope})
}

func TestAssembleMergesOnceAndResumes(t *testing.T) {
	st, err := store.Open(t.TempDir(), store.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer st.Close()
	im := Image{Layers: []Layer{
		layerOf(t, layerindex.Trusted, images.File("kept", "1"), images.File("removed", "2")),
		layerOf(t, layerindex.Trusted, images.Whiteout("removed")),
	}}
	o := Options{Cache: st, Squashfs: "all.sqsh", Budget: new(Budget), Log: slog.Default()}
	first, err := Assemble(im, o)
	if err != nil {
		t.Fatal(err)
	}
	defer first.Close()
	has := func(table *tree.Table, name string) bool {
		_, ok := table.Lookup(tree.Root, []byte(name))
		return ok
	}
	if !has(first.Root, "kept") || has(first.Root, "removed") || !has(first.Served, "all.sqsh") {
		t.Error("wrong files")
	}

	im.Layers[0].entries = func() ([]ztoc.Entry, error) { return nil, errors.New("merged again") }
	second, err := Assemble(im, o)
	if err != nil {
		t.Fatal(err)
	}
	resumed, err := Resume(second.File)
	if err != nil || !has(resumed.Served, "all.sqsh") {
		t.Fatalf("resuming: %v", err)
	}
	resumed.Close()
	second.Close()

	im.Layers[0].Index.Scope = layerindex.Job("another")
	if _, err := Assemble(im, o); err == nil {
		t.Error("an image with an untrusted index got the file system of the trusted one")
	}
}

func TestScopedKeysAreThoseOfEarlierReleases(t *testing.T) {
	repo := layerindex.Repository(origin.Reference{Registry: "example.org", Repository: "app"})
	var im Image
	for _, s := range []layerindex.Scope{layerindex.Trusted, layerindex.Content("sha256:1"), repo, repo} {
		im.Layers = append(im.Layers, Layer{Index: layerindex.Index{Scope: s}})
	}
	if im.Scoped("key") != store.Key("key borrowed sha256:1 beside example.org/app") || (Image{Layers: im.Layers[:1]}).Scoped("key") != "key" {
		t.Error("the keys have changed")
	}
}

func TestEntryLimits(t *testing.T) {
	var files []images.Entry
	for i := range 5000 {
		files = append(files, images.File(fmt.Sprint("f", i), ""))
	}
	one := []Layer{layerOf(t, layerindex.Trusted, files...)}
	o := Options{Budget: &Budget{headroom: memlimit.Headroom{Bytes: 200 << 20, Limit: "ulimit -d"}}}
	if err := o.Budget.admit(slices.Repeat(one, 20)); err != nil {
		t.Fatal(err)
	}
	for layers, want := range map[int]string{120: "ulimit -d leaves 200 MiB", 4000: "20000000 entries"} {
		if _, err := merge(io.Discard, slices.Repeat(one, layers), o); !errors.Is(err, ztoc.ErrTooLarge) || !strings.Contains(err.Error(), want) {
			t.Errorf("%d layers: %v", layers, err)
		}
	}
}

func TestMemoryLimitsCores(t *testing.T) {
	for free, want := range map[int64]int{300 << 20: 1, 1 << 30: 13, 1 << 40: 64} {
		b := Budget{headroom: memlimit.Headroom{Bytes: free}}
		if got := b.Cores(64, 1); got != want {
			t.Errorf("%d MiB free: %d cores, want %d", free>>20, got, want)
		}
	}
}

func TestConcurrentMountsShareOneMetadataFile(t *testing.T) {
	st, err := store.Open(t.TempDir(), store.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer st.Close()
	var files []os.FileInfo
	assemble := func(l Layer) error {
		assembled, err := Assemble(Image{Layers: []Layer{l}}, Options{Cache: st, Budget: new(Budget), Log: slog.Default()})
		if err != nil {
			return err
		}
		t.Cleanup(assembled.Close)
		info, err := assembled.File.Stat()
		files = append(files, info)
		return err
	}
	fast := layerOf(t, layerindex.Trusted, images.File("file", "1"))
	slow := fast
	slow.entries = func() ([]ztoc.Entry, error) {
		if err := assemble(fast); err != nil {
			return nil, err
		}
		return fast.entries()
	}
	if err := assemble(slow); err != nil || !os.SameFile(files[0], files[1]) {
		t.Errorf("the slower mount has replaced the file: %v", err)
	}
}
