package image

import (
	"slices"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/index/reuse"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/registry"
	"github.com/muster-hpc/muster/ztoc"
)

const patchedFile = "lib/patched.so"

var unpatched, patched = strings.Repeat("before", 20_000), strings.Repeat("after!", 20_000)

// patchedWorld caches one build, and pushes another in which only the content of patchedFile differs.
func patchedWorld(t *testing.T) (*world, *store.Store, *images.Series, ztoc.BlobRef) {
	w, st, series := emptyWorld(t), newStore(t), images.NewSeries(9, WholeBelow)
	series.Set(patchedFile, unpatched)
	w.pushBuild(series, asTar)
	w.open(st, smallSpans)
	series.Set(patchedFile, patched)
	return w, st, series, w.pushBuild(series, asTar)
}

// editDigests changes the file digests that an index is made with. The function gets the position of a file's.
func editDigests(t *testing.T, name string, edit func(ztoc.FileDigests, int) ztoc.FileDigests) func(*Image) {
	return func(im *Image) {
		e, indexes := extentOf(t, im, name), layerindex.In(im.o.Store)
		l := im.indexed.Layers[e.Layer]
		digests := layerindex.DecodeDigests(l.Index.Ztoc, indexes.Digests(l.Digest, layerindex.Trusted))
		digests = edit(digests, slices.IndexFunc(digests, func(d ztoc.FileDigest) bool { return d.Start == e.Offset }))
		check(t, indexes.PutDigests(l.Digest, layerindex.Trusted, digests.Encode()))
	}
}

func withoutOne(d ztoc.FileDigests, i int) ztoc.FileDigests { return slices.Delete(d, i, i+1) }

func TestFileWithoutDigestIsNotReused(t *testing.T) {
	for name, edit := range map[string]func(ztoc.FileDigests, int) ztoc.FileDigests{
		"one is missing": withoutOne,
		"it covers part of the file": func(d ztoc.FileDigests, i int) ztoc.FileDigests {
			d[i].End -= 1000
			return d
		},
		"the list ends early":  func(d ztoc.FileDigests, i int) ztoc.FileDigests { return d[:i] },
		"the list begins late": func(d ztoc.FileDigests, i int) ztoc.FileDigests { return d[i+1:] },
	} {
		t.Run(name, func(t *testing.T) {
			w, st, series, layer := patchedWorld(t)
			w.attachIndex(editDigests(t, patchedFile, edit))
			im := w.open(st)
			for _, r := range im.donors.missing(im.indexed.Layers[1].Index.Ztoc) {
				check(t, im.blobs.chain.Ensure(t.Context(), layer, r, ztoc.Prefetch))
			}
			w.proxy.ResetLog() // the proxy may count a response's bytes after they have arrived
			readFiles(t, im, series.Files(), nil)
			if more := w.bytesOf(layer); more > 0 {
				t.Errorf("the plan's ranges lack %d bytes", more)
			}
		})
	}
}

func TestCorrectedDigestsReplaceCachedOnes(t *testing.T) {
	w, st, series, _ := patchedWorld(t)
	w.attachIndex(claim(t, patchedFile, unpatched), func(im *Image) { // only the wrong index has a startup profile
		im.keepProfile(lazyfs.Profile{Ranges: []lazyfs.ProfileRange{{Layer: 1, End: 1000}}})
	})
	wrong := w.open(st)
	w.attachIndex()
	im := w.open(st)
	readFiles(t, im, series.Files(), nil)
	if im.Layers[1].Reused == 0 || im.warmKey() == wrong.warmKey() {
		t.Errorf("reuses %d bytes, or keeps the wrong warm file", im.Layers[1].Reused)
	}

	w.proxy.ResetLog()
	again := w.open(st)
	if n := w.proxy.Count(registry.Match{Kind: registry.Blob}); n > 0 {
		t.Errorf("%d blobs were fetched although the index is the same", n)
	}
	check(t, w.proxy.Down())
	readFiles(t, w.open(st, cachedAs(again)), series.Files(), nil)
}

func TestCorrectedDigestsOfADonor(t *testing.T) {
	w, st, series := emptyWorld(t), newStore(t), images.NewSeries(9, WholeBelow)
	series.Set(patchedFile, unpatched)
	w.pushBuild(series, asTar)
	w.attachIndex(claim(t, patchedFile, patched))
	readFiles(t, w.open(st), series.Files(), nil)
	w.attachIndex()
	series.Set(patchedFile, patched)
	w.pushBuild(series, asTar)
	w.attachIndex()
	readFiles(t, w.open(st), series.Files(), nil)
}

func TestPlanOfReleaseWithoutDigestList(t *testing.T) {
	for name, coversPatch := range map[string]bool{"right": false, "with a match across a file": true} {
		t.Run(name, func(t *testing.T) {
			w, st, series, layer := patchedWorld(t)
			w.attachIndex(editDigests(t, patchedFile, withoutOne))
			im := w.open(st)
			readFiles(t, im, series.Files(), nil)
			name := im.o.planName(im.Resolved)
			plan := reuse.Load(st, name)
			plan.Layers[0].DigestList, plan.Donors[0].DigestList = "", ""
			if coversPatch {
				plan.Layers[0].Matches = []reuse.Match{{Range: ztoc.Range{End: layer.Size}}}
			}
			check(t, reuse.Save(st, name, plan.Encode()))
			check(t, w.proxy.Down())
			again := w.open(st, cachedAs(im))
			readFiles(t, again, series.Files(), nil)
			if again.warmKey() != im.warmKey() {
				t.Error("the warm file is lost")
			}
		})
	}
}

func TestVerifiedImageReadsOnlyItsOwnLayers(t *testing.T) {
	verified := func(o *Options) { o.Verified = true }
	t.Run("after a mount with a wrong index", func(t *testing.T) {
		w, st, series, layer := patchedWorld(t)
		w.attachIndex(claim(t, patchedFile, unpatched))
		w.open(st)
		im := w.open(st, verified)
		readFiles(t, im, series.Files(), nil)
		if !im.indexed.Trusted() || st.Present(layer) != layer.Size {
			t.Errorf("has %d of %d bytes, or uses an attached index", st.Present(layer), layer.Size)
		}
	})
	t.Run("eStargz", func(t *testing.T) {
		w, st, series := emptyWorld(t), newStore(t), images.NewSeries(9, WholeBelow)
		w.pushBuild(series, images.EStargz)
		readFiles(t, w.open(st), series.Files(), nil)
		series.AddPackage(100_000)
		layer := w.pushBuild(series, images.EStargz)
		lazy := w.open(st)
		w.proxy.Inject(registry.Match{Kind: registry.Blob, Ref: string(layer.Digest)}, 1, registry.FlipAt(100))
		im := w.open(st, verified)
		if st.Present(layer) != layer.Size || im.Layers[1].Reused > 0 || im.Tree.Inodes != lazy.Tree.Inodes {
			t.Errorf("has %d of %d bytes, and %d inodes instead of %d: %+v", st.Present(layer), layer.Size, im.Tree.Inodes, lazy.Tree.Inodes, im.Layers[1])
		}
		readFiles(t, im, series.Files(), nil)
	})
}
