package image

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/registry"
	"github.com/muster-hpc/muster/ztoc"
)

func forExport(o *Options) { o.Verified, o.Export = true, true }

func worldOfLayers(t *testing.T, layers ...images.Blob) *world {
	layout := t.TempDir()
	check(t, images.WriteLayout(layout, layers...))
	return newWorldOf(t, layout)
}

// countingZtoc counts the bytes that it decompresses.
type countingZtoc struct {
	lazyfs.Ztoc
	n *atomic.Int64
}

func (z countingZtoc) Inflate(dst []byte, span int, blob []byte) error {
	z.n.Add(int64(len(dst)))
	return z.Ztoc.Inflate(dst, span, blob)
}

// export returns an image as a squashfs, and how many bytes were decompressed for that after it had been opened.
func export(t *testing.T, im *Image) (file []byte, decompressed int64) {
	var n atomic.Int64
	for i, l := range im.config.Layers {
		im.config.Layers[i].Ztoc = countingZtoc{l.Ztoc, &n}
	}
	var out bytes.Buffer
	superblock, err := im.WriteSquashfs(t.Context(), &out)
	check(t, err)
	copy(out.Bytes(), superblock)
	return out.Bytes(), n.Load()
}

func TestExportDecompressesOnce(t *testing.T) {
	rng := rand.NewChaCha8([32]byte{})
	files := func(dir string) (list []images.Entry) {
		for i, size := range []int{0, 1, 300, 300, 70_000, 70_000, 128 << 10, 300_000, 300_000, 1 << 20, 9} {
			body := make([]byte, (size+1)/2)
			rng.Read(body)
			list = append(list, images.File(fmt.Sprintf("%s/%d", dir, i), fmt.Sprintf("%s%x", dir, body)[:size]))
		}
		return list
	}
	repeated := images.Layer(files("a")...)
	plain, frame := images.Tar(files("c")...), images.Tar(append(files("d"), images.Whiteout("b/7"), images.Hardlink("link", "b/9"))...)
	w := worldOfLayers(t, repeated, images.Layer(files("b")...), repeated,
		images.NewLayer("application/vnd.oci.image.layer.v1.tar", plain, plain),
		images.NewLayer("application/vnd.oci.image.layer.v1.tar+zstd", images.ZstdSingle(frame), frame))
	want, _ := export(t, w.open(newStore(t)))

	s := newStore(t)
	if s.FS().Memory {
		t.Skip("needs TMPDIR on a disk")
	}
	// once checks that the layers were decompressed either to index them, or to write the file.
	once := func(name string, im *Image, wantIndexed bool) {
		got, decompressed := export(t, im)
		if !bytes.Equal(got, want) {
			t.Errorf("%s: not the same file as without Export", name)
		}
		for _, l := range im.Layers {
			if indexed := l.Mode != ModeKept; indexed != wantIndexed || indexed && decompressed > 0 {
				t.Errorf("%s: a layer is %s, and %d bytes were decompressed to write the file", name, l.Mode, decompressed)
			}
		}
	}
	once("cold", w.open(newStore(t), forExport), true)
	mounted := w.open(s)
	w.proxy.ResetLog()
	once("after a mount", w.open(s, forExport), false)
	for _, l := range mounted.Layers {
		if n := w.proxy.Count(registry.Match{Ref: string(l.Digest)}); n > 0 {
			t.Errorf("%d requests for a cached layer", n)
		}
	}
}

func TestExportKeepsNothingOfACorruptPass(t *testing.T) {
	archive := images.Tar(images.File("small", strings.Repeat("a", 5000)), images.File("large", strings.Repeat("b", 200_000)))
	layer := images.NewLayer("application/vnd.oci.image.layer.v1.tar", archive, archive)
	w, ofLayer := worldOfLayers(t, layer), registry.Match{Ref: layer.Digest}
	intact := w.open(newStore(t), forExport)
	if intact.spool == nil {
		t.Skip("needs TMPDIR on a disk")
	}
	want, _ := export(t, intact)
	for _, at := range []int64{1000, 100_000} { // in each file
		w.proxy.ResetLog()
		w.proxy.Inject(ofLayer, 1, registry.FlipAt(at))
		if got, _ := export(t, w.open(newStore(t), forExport)); !bytes.Equal(got, want) || w.proxy.Count(ofLayer) != 2 {
			t.Errorf("byte %d: another file, or %d requests instead of 2", at, w.proxy.Count(ofLayer))
		}
	}
	w.proxy.Inject(ofLayer, 0, registry.FlipAt(1000))
	if _, err := w.try(newStore(t), forExport); !errors.Is(err, ztoc.ErrMismatch) {
		t.Errorf("a layer that is always corrupt: %v", err)
	}
}

func TestExportKeepsAMountsFilesWithTheImage(t *testing.T) {
	w, st, _, _ := patchedWorld(t)
	w.attachIndex()
	mounted := w.open(st)
	check(t, st.PutBytes(store.KindWarm, mounted.warmKey(), []byte("decompressed")))
	exported := w.open(st, forExport)
	if exported.warmKey() == mounted.warmKey() {
		t.Fatal("both use the same indexes")
	}
	check(t, errors.Join(mounted.Close(), exported.Close()))
	_, err := st.Remove(mounted.Resolved.Digest.Hex())
	if err != nil || st.Has(store.KindWarm, mounted.warmKey()) {
		t.Errorf("removing the image leaves its warm file: %v", err)
	}
}
