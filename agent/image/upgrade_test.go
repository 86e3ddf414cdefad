package image

import (
	"bytes"
	"math/rand/v2"
	"testing"

	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/ztoc"
)

// On many cores, release 0.3.0 derived a blob from an ordinary gzip layer.
func TestNeedlesslyDerivedLayerIsIndexed(t *testing.T) {
	if testing.Short() {
		t.Skip("takes long")
	}
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	layout, content := t.TempDir(), make([]byte, 65<<20)
	rand.NewChaCha8([32]byte{}).Read(content)
	must(images.WriteLayout(layout, images.Layer(images.File("data", string(content)))))
	w := newWorldOf(t, layout)
	img, err := w.repo().Resolve(t.Context(), "")
	must(err)
	l := img.Layers[0]
	layer, err := origin.ReadBlob(t.Context(), w.repo(), l, l.Size)
	must(err)
	var derived bytes.Buffer
	index, _, err := ztoc.Derive(bytes.NewReader(layer), &derived, ztoc.BuildOptions{Tool: "muster 0.3.0"})
	must(err)

	cache := func(s *store.Store, digest ztoc.Digest, data []byte) {
		b, err := s.Blob(ztoc.BlobRef{Digest: digest, Size: int64(len(data))})
		must(err)
		defer b.Close()
		must(b.WriteAt(data, 0))
	}
	oldCache := func() *store.Store {
		s := newStore(t)
		cache(s, index.Blob, derived.Bytes())
		loader := layerindex.In(s).Loader()
		defer loader.Close()
		_, err := loader.Save(l, layerindex.Trusted, index)
		must(err)
		return s
	}

	s := oldCache()
	w.proxy.ResetLog()
	running := w.open(s)
	cache(s, l.Digest, layer)
	lazy := w.open(s, func(o *Options) { o.RequireLazy = true })
	if modes(running)[0] != ModeKept || modes(lazy)[0] != ModeKept {
		t.Errorf("without the layer: %v; with RequireLazy: %v", modes(running), modes(lazy))
	}
	if next := w.open(s); !next.Pulled() || w.blobBytes() > 1<<20 {
		t.Errorf("the next start: %v, after %d bytes from the registry", modes(next), w.blobBytes())
	}
	successor := w.open(s, func(o *Options) { o.Table = running.TableFile() })
	if _, err := lazyfs.New(successor.Config()); err != nil {
		t.Errorf("replacing the server of an earlier mount: %v", err)
	}
	if pushed := w.open(oldCache(), func(o *Options) { o.ForIndex = true }); !pushed.Pulled() {
		t.Errorf("for an index: %v", modes(pushed))
	}
}
