package image

import (
	"testing"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/ztoc"
)

// A new node uses the latest index with a profile, also when there are more than it looks at.
func TestNewestIndexIsUsed(t *testing.T) {
	if testing.Short() {
		t.Skip("takes long")
	}
	w := worldWithLayer(t, zeroLayer(t, 5, 1<<20))
	im := w.open(newStore(t))
	push := func(o IndexOptions) ztoc.Digest {
		x, err := im.MakeIndex(t.Context(), o)
		check(t, err)
		check(t, x.Push(t.Context(), w.repo()))
		return x.Digest
	}
	expect := func(what string, want ztoc.Digest) {
		t.Helper()
		if got, why, err := origin.FindIndex(t.Context(), w.repo(), im.Resolved); got.Digest != want {
			t.Errorf("%s: index %s, want %s (%s, %v)", what, got.Digest, want, why, err)
		}
	}
	expect("the first push", push(IndexOptions{}))
	var last ztoc.Digest
	for n := range int64(9) {
		profile := lazyfs.Profile{Ranges: []lazyfs.ProfileRange{{Start: n << 16, End: n<<16 + 4096}}}
		check(t, im.o.Store.PutBytes(store.KindProfile, im.startKey, profile.Encode()))
		last = push(IndexOptions{})
		expect("a new profile", last)
	}
	if again := push(IndexOptions{}); again != last {
		t.Errorf("the same content was pushed as %s and %s", last, again)
	}
	push(IndexOptions{PlainSOCI: true})
	expect("after an index without a profile", last)
}

// Each pass over a layer reads all of it, so the bytes that MakeIndex reads are those that it decompresses.
func TestIndexDecompressesOnce(t *testing.T) {
	archive := fiveFiles(t)
	layer := images.NewLayer(images.MediaLayerGzip, images.Gzip(archive), archive)
	w, s, options := worldOfLayers(t, layer), newStore(t), IndexOptions{SOCISpan: 1 << 20}
	index := func(wantMode Mode, wantRead int64) ztoc.Digest {
		im := w.open(s, func(o *Options) { o.Index = &options })
		before := im.Fetched()
		x, err := im.MakeIndex(t.Context(), options)
		check(t, err)
		read := im.Fetched().StoreBytes - before.StoreBytes
		if mode := im.Layers[0].Mode; mode != wantMode || read != wantRead {
			t.Errorf("the layer is %s, and %d bytes were decompressed afterwards; want %s and %d", mode, read, wantMode, wantRead)
		}
		return x.Digest
	}
	cold := index(ModePulled, 0)
	cached := index(ModeKept, layer.Size)
	if cold != cached {
		t.Errorf("index %s from an empty cache, and %s from a full one", cold, cached)
	}
}
