package image

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/lazyfs/tree"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/registry"
	"github.com/muster-hpc/muster/ztoc"
)

const seriesSize = 9 << 20 // its layer is not fetched whole

func smallSpans(o *Options) { o.SpanSize = 32 << 10 }

func emptyWorld(t *testing.T) *world {
	h, err := registry.NewHandler(t.TempDir(), registry.Options{Referrers: true})
	check(t, err)
	p, err := registry.StartProxy(h)
	check(t, err)
	t.Cleanup(func() { p.Close() })
	return &world{t, p, p.Addr + "/test:latest"}
}

func asTar(archive []byte) (images.Blob, error) {
	return images.NewLayer("application/vnd.oci.image.layer.v1.tar", archive, archive), nil
}

func asGzip(archive []byte) (images.Blob, error) {
	return images.NewLayer("application/vnd.oci.image.layer.v1.tar+gzip", images.Gzip(archive), archive), nil
}

// pushBuild tags the series' next build, and returns its large layer.
func (w *world) pushBuild(s *images.Series, format func([]byte) (images.Blob, error)) ztoc.BlobRef {
	base, archive := s.Build()
	layer, err := format(archive)
	check(w.t, err)
	dir := filepath.Join(w.t.TempDir(), "layout")
	check(w.t, images.WriteLayout(dir, base, layer))
	_, err = registry.Push(w.t.Context(), w.ref, dir, "")
	check(w.t, err)
	return ztoc.BlobRef{Digest: ztoc.Digest(layer.Digest), Size: layer.Size}
}

// attachIndex pushes an index from another machine. change may tamper with that machine's cache first.
func (w *world) attachIndex(change ...func(*Image)) {
	im := w.open(newStore(w.t), smallSpans)
	for _, c := range change {
		c(im)
	}
	x, err := im.MakeIndex(w.t.Context(), IndexOptions{SOCISpan: 32 << 10})
	check(w.t, err)
	check(w.t, x.Push(w.t.Context(), w.repo()))
	w.proxy.ResetLog()
}

func extentOf(t *testing.T, im *Image, name string) tree.Extent {
	t.Helper()
	row := tree.Root
	for part := range strings.SplitSeq(name, "/") {
		var ok bool
		if row, ok = im.Table().Lookup(row, []byte(part)); !ok {
			t.Fatalf("%s is missing", name)
		}
	}
	return im.Table().Extent(row, 0)
}

// readFiles reads the files in order as a mount would, and compares them. It calls halfway after half of them.
func readFiles(t *testing.T, im *Image, want map[string]string, halfway func()) {
	t.Helper()
	names := make([]string, 0, len(want))
	for name := range want {
		names = append(names, name)
	}
	slices.Sort(names)
	read := im.Config().LayerReader()
	for i, name := range names {
		if i == len(names)/2 && halfway != nil {
			halfway()
		}
		e := extentOf(t, im, name)
		got := make([]byte, e.Len)
		if e.Len > 0 {
			check(t, read(t.Context(), e.Layer, e.Offset, got))
		}
		if string(got) != want[name] {
			t.Fatalf("%s has the wrong content", name)
		}
	}
}

func (w *world) bytesOf(layer ztoc.BlobRef) int64 {
	return w.proxy.Bytes(registry.Match{Kind: registry.Blob, Path: string(layer.Digest)})
}

func blobFile(st *store.Store, ref ztoc.BlobRef) string {
	return filepath.Join(st.Dir(), "blobs", fmt.Sprintf("%s-%d", ref.Digest.Hex(), ref.Size))
}

func TestRebuiltImageFetchesOnlyChangedFiles(t *testing.T) {
	for name, c := range map[string]struct {
		old, new func([]byte) (images.Blob, error)
		attach   bool
	}{
		"gzip":            {asGzip, asGzip, true},
		"estargz":         {images.EStargz, images.EStargz, false},
		"zstd:chunked":    {images.ZstdStargz, images.ZstdStargz, false},
		"tar and estargz": {asTar, images.EStargz, false},
	} {
		t.Run(name, func(t *testing.T) {
			w, st, series := emptyWorld(t), newStore(t), images.NewSeries(1, seriesSize)
			old := w.pushBuild(series, c.old)
			readFiles(t, w.open(st, smallSpans), series.Files(), nil)
			series.AddPackage(seriesSize / 20)
			layer := w.pushBuild(series, c.new)
			if c.attach {
				w.attachIndex()
			}
			w.proxy.ResetLog()
			im := w.open(st, func(o *Options) { o.Alone = false })
			readFiles(t, im, series.Files(), nil)
			if got := w.bytesOf(layer); got == 0 || got > layer.Size*15/100 || w.bytesOf(old) > 0 {
				t.Errorf("fetched %d of the new layer's %d bytes, and %d of the old one", got, layer.Size, w.bytesOf(old))
			}
			if got := im.Layers[1].Reused; got < layer.Size*85/100 {
				t.Errorf("reports %d of %d bytes as reused", got, layer.Size)
			}
		})
	}
}

// Each seed goes through three builds, so the last also reads from a partial donor.
func TestRandomRebuildsEqualTheirFiles(t *testing.T) {
	faults := []func(st *store.Store, donor ztoc.BlobRef){
		func(*store.Store, ztoc.BlobRef) {},
		func(st *store.Store, donor ztoc.BlobRef) { // evicted
			b, err := st.Blob(donor)
			check(t, err)
			b.Drop(ztoc.Range{End: donor.Size})
			check(t, b.Close())
		},
		func(st *store.Store, donor ztoc.BlobRef) { // damaged
			f, err := os.OpenFile(blobFile(st, donor), os.O_WRONLY, 0)
			check(t, err)
			for at := int64(0); at < donor.Size; at += 50_000 {
				_, err = f.WriteAt([]byte{0xff}, at)
				check(t, err)
			}
			check(t, f.Close())
		},
	}
	for seed := range 6 {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			w, st, series := emptyWorld(t), newStore(t), images.NewSeries(uint64(seed), WholeBelow)
			first := w.pushBuild(series, asTar)
			w.open(st, smallSpans)
			for build := range 2 {
				series.Edit(25)
				w.pushBuild(series, asTar)
				w.attachIndex()
				im := w.open(st)
				if im.Layers[1].Reused == 0 {
					t.Fatal("nothing is reused")
				}
				readFiles(t, im, series.Files(), func() { faults[build*seed%len(faults)](st, first) })
				if n := w.bytesOf(first); n > 0 {
					t.Errorf("fetched %d bytes of a donor", n)
				}
			}
		})
	}
}

func TestPrefetchCompletesWhatDonorsLack(t *testing.T) {
	w, st, series := emptyWorld(t), newStore(t), images.NewSeries(2, WholeBelow)
	old := w.pushBuild(series, asTar)
	w.open(st, smallSpans)
	b, err := st.Blob(old)
	check(t, err)
	defer b.Close()
	b.Drop(ztoc.Range{Start: old.Size / 2, End: old.Size/2 + 300_000})
	series.AddPackage(200_000)
	layer := w.pushBuild(series, asTar)
	w.attachIndex()

	im := w.open(st)
	for _, r := range im.donors.missing(im.indexed.Layers[1].Index.Ztoc) {
		check(t, im.blobs.chain.Ensure(t.Context(), layer, r, ztoc.Prefetch))
	}
	before := w.bytesOf(layer)
	readFiles(t, im, series.Files(), nil)
	if after := w.bytesOf(layer); after != before || before > layer.Size/3 {
		t.Errorf("prefetched %d of %d bytes, and reading took %d more", before, layer.Size, after-before)
	}
}

// claim makes an index say that a file has other content of the same size.
func claim(t *testing.T, name, content string) func(*Image) {
	return func(im *Image) {
		e, indexes := extentOf(t, im, name), layerindex.In(im.o.Store)
		l := im.indexed.Layers[e.Layer]
		digests := layerindex.DecodeDigests(l.Index.Ztoc, indexes.Digests(l.Digest, layerindex.Trusted))
		i := slices.IndexFunc(digests, func(d ztoc.FileDigest) bool { return d.Start == e.Offset })
		digests[i].Sum = sha256.Sum256([]byte(content))
		check(t, indexes.PutDigests(l.Digest, layerindex.Trusted, digests.Encode()))
	}
}

func TestLyingDigestsStayInTheirRepository(t *testing.T) {
	secret, decoy := strings.Repeat("secret", 100_000), strings.Repeat("decoy!", 100_000)
	victim, st := emptyWorld(t), newStore(t)
	liar := &world{t, victim.proxy, victim.proxy.Addr + "/liar:latest"}
	private, public := images.NewSeries(3, WholeBelow), images.NewSeries(4, WholeBelow)
	private.Set("key", secret)
	public.Set("key", decoy)

	t.Run("reading", func(t *testing.T) {
		victim.pushBuild(private, asTar)
		victim.open(st)
		liar.pushBuild(public, asTar)
		liar.attachIndex(claim(t, "key", secret))
		readFiles(t, liar.open(st), public.Files(), nil)
	})
	t.Run("poisoning a rebuild", func(t *testing.T) { // the liar's cached layer claims to have the secret
		readFiles(t, liar.open(st), public.Files(), nil)
		b, err := st.Blob(victim.open(st).Resolved.Layers[1].Ref())
		check(t, err)
		b.Drop(ztoc.Range{End: b.Ref().Size})
		check(t, b.Close())
		victim.pushBuild(private, asTar)
		victim.attachIndex()
		readFiles(t, victim.open(st), private.Files(), nil)
	})
}

// The same layer in another repository must not get the warm file or the copies of a mount that reused files.
func TestContentFromDonorsHasItsOwnKeys(t *testing.T) {
	w, st, series := emptyWorld(t), newStore(t), images.NewSeries(5, WholeBelow)
	w.pushBuild(series, asTar)
	w.open(st)
	w.pushBuild(series, asTar)
	w.attachIndex()
	with, without := w.open(st), w.open(newStore(t))
	content := []lazyfs.ProfileRange{{Layer: 1, End: 1}}
	if with.Layers[1].Reused == 0 || with.warmKey() == without.warmKey() ||
		newBacking(Options{Store: st}, with.indexed).key(content) == newBacking(Options{Store: st}, without.indexed).key(content) {
		t.Error("a mount with donors shares cached content with one without")
	}
	if again := w.open(st); again.warmKey() != with.warmKey() {
		t.Error("the next mount does not find the warm file")
	}
}

func TestDonorStaysWithTheRebuiltImage(t *testing.T) {
	w, st, series := emptyWorld(t), newStore(t), images.NewSeries(6, WholeBelow)
	w.pushBuild(series, asTar)
	old := w.open(st)
	layer := w.pushBuild(series, asTar)
	w.attachIndex()
	w.open(st)
	_, err := st.Remove(old.Resolved.Digest.Hex())
	check(t, err)
	readFiles(t, w.open(st), series.Files(), nil)
	if n := w.bytesOf(layer); n > 0 {
		t.Errorf("fetched %d bytes although no file changed", n)
	}
}

func TestProfileCarriesOverByPath(t *testing.T) {
	w, st, series := emptyWorld(t), newStore(t), images.NewSeries(7, WholeBelow)
	series.Set("lib/unchanged", strings.Repeat("u", 200_000))
	series.Set("python", strings.Repeat("1", 100_000))
	profileOf := func(im *Image) (p lazyfs.Profile) {
		for _, name := range []string{"python", "base/3", "lib/unchanged"} {
			e := extentOf(t, im, name)
			p.Ranges = append(p.Ranges, lazyfs.ProfileRange{Layer: e.Layer, Start: e.Offset, End: e.Offset + e.Len})
		}
		p.Ranges[2].End -= 50_000
		return p
	}
	w.pushBuild(series, asTar)
	old := w.open(st)
	old.keepProfile(profileOf(old))

	series.Set("a-new-file", strings.Repeat("n", 70_000))
	series.Set("python", strings.Repeat("2", 120_000))
	w.pushBuild(series, asTar)
	im := w.open(st)
	if got, want := im.Config().Profile, profileOf(im); im.Start() != "profile" || !bytes.Equal(got.Encode(), want.Encode()) {
		t.Errorf("starts with %s %v, want %v", im.Start(), got, want)
	}
}

func TestIndexListsFileDigests(t *testing.T) {
	w := emptyWorld(t)
	w.pushBuild(images.NewSeries(8, WholeBelow), asTar)
	w.attachIndex()
	list, _, err := w.listAttached()
	if err != nil || len(list) != 1 || !list[0].FileDigests {
		t.Fatalf("%+v, %v", list, err)
	}
}
