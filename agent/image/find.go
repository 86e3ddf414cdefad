package image

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"
	"sync"

	"github.com/muster-hpc/muster/agent/image/internal/rootfs"
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/errtext"
	"github.com/muster-hpc/muster/internal/panics"
	"github.com/muster-hpc/muster/ztoc"
)

// A Mode is how a layer got its index, and so whether it can be mounted before it was pulled.
type Mode string

// The modes of a layer.
const (
	ModeKept    Mode = "kept"    // its index was cached
	ModeIndex   Mode = "index"   // a SOCI index that is attached to the image covers it
	ModeTOC     Mode = "toc"     // eStargz, zstd:chunked or an image file: it has its own table of contents
	ModePulled  Mode = "pulled"  // fetched whole; its index was built on the way
	ModeDerived Mode = "derived" // fetched whole and re-framed, for want of seek points
)

// Lazy reports whether a layer in this mode was mounted without being fetched.
func (m Mode) Lazy() bool { return m == ModeKept || m == ModeIndex || m == ModeTOC }

// A LayerReport says how one layer was opened.
type LayerReport struct {
	Digest    ztoc.Digest `json:"digest"`
	Size      int64       `json:"size"` // of the blob, bytes
	MediaType string      `json:"mediaType"`
	Format    string      `json:"format"`
	Mode      Mode        `json:"mode"`
	Reason    string      `json:"reason,omitempty"` // why it is not lazier
	Index     int64       `json:"indexBytes"`       // fetched for its index
	Spans     int         `json:"spans"`
	Inflated  int64       `json:"inflatedBytes"`
	Reused    int64       `json:"reusedBytes,omitempty"` // of Size: not needed, because earlier versions have those files
}

// WholeBelow is the size under which a layer is fetched whole, unless an index is needed for another layer and covers
// it too: a round trip costs more than its bytes.
const WholeBelow = 4 << 20

// A finder gives each layer of a resolved image an index. Concurrent steps each work on a layer of their own.
type finder struct {
	o       Options
	img     rootfs.Image // layers without an index are zero
	reports []LayerReport
	blobs   *blobs
	loader  *layerindex.Loader
	budget  *rootfs.Budget
	spool   *spool // may be nil
	// acquired, if not nil, is called with each layer whose index was not cached.
	acquired func(rootfs.Layer)

	usedAttached bool         // the image has an attached index, which was just looked up
	fallback     string       // see Image.Fallback
	fetched      int64        // bytes of the attached index
	profile      []byte       // that came with it
	hints        [][]hint     // for each layer
	soci         []*ztoc.Ztoc // for each layer that was pulled with Options.Index, its index with SOCI's spans; otherwise nil
}

// newFinder starts with the cached indexes. All indexes are valid until the loader is closed.
func newFinder(o Options, img origin.Image, b *blobs, loader *layerindex.Loader) *finder {
	f := &finder{o: o, blobs: b, loader: loader, budget: new(rootfs.Budget), hints: make([][]hint, len(img.Layers))}
	f.soci = make([]*ztoc.Ztoc, len(img.Layers))
	f.img = rootfs.Image{Resolved: img, Layers: make([]rootfs.Layer, len(img.Layers))}
	for i, l := range img.Layers {
		f.reports = append(f.reports, LayerReport{Digest: l.Digest, Size: l.Size, MediaType: l.MediaType})
		ix, err := loader.Load(l, o.scopes(img)...)
		if err == nil {
			f.use(i, ix, ModeKept)
		} else if !errors.Is(err, fs.ErrNotExist) {
			o.Log.Warn("discarding a cached layer index", "layer", l.Digest, "cause", err)
		}
	}
	return f
}

func (f *finder) layer(i int) origin.Descriptor { return f.img.Resolved.Layers[i] }

func (f *finder) use(i int, ix layerindex.Index, mode Mode) {
	l, r := rootfs.NewLayer(f.layer(i), ix), &f.reports[i]
	f.img.Layers[i] = l
	r.Mode, r.Format, r.Spans, r.Inflated = mode, ix.Format.String(), ix.NumSpans(), ix.InflatedSize
	if l.Derived() {
		f.blobs.addDerived(l.Blob().Digest, l.Descriptor)
	}
}

// save uses a new index and caches it. Failing to cache it is not an error: this mount has it.
func (f *finder) save(i int, scope layerindex.Scope, z *ztoc.Ztoc, mode Mode) {
	ix, err := f.loader.Save(f.layer(i), scope, z)
	if err != nil {
		f.o.notCached("cannot cache a layer index", err, "layer", f.layer(i).Digest)
	}
	f.use(i, ix, mode)
	if f.acquired != nil {
		f.acquired(f.img.Layers[i])
	}
}

// missing lists the layers without an index.
func (f *finder) missing() (list []int) {
	for i, l := range f.img.Layers {
		if !l.Indexed() {
			list = append(list, i)
		}
	}
	return list
}

// wanted is missing without the repetitions of a blob.
func (f *finder) wanted() []int {
	return slices.DeleteFunc(f.missing(), func(i int) bool { return duplicateOf(f.img.Resolved.Layers, i) >= 0 })
}

// duplicateOf returns the first layer with the same blob as layer i, or -1 if i is the first.
func duplicateOf(layers []origin.Descriptor, i int) int {
	return slices.IndexFunc(layers[:i], func(l origin.Descriptor) bool { return sameBlob(l, layers[i]) })
}

func sameBlob(a, b origin.Descriptor) bool {
	return a.Digest == b.Digest && a.Content.Format == b.Content.Format
}

// indexFiles builds the missing indexes of the layers that are image files, from their metadata alone.
func (f *finder) indexFiles(ctx context.Context) error {
	for _, i := range f.missing() {
		l := f.layer(i)
		if !l.Digest.IsIdentity() {
			continue
		}
		metadata := &blobReader{ctx: ctx, chain: f.blobs.chain, ref: l.Ref()}
		z, err := f.o.builder(1).Index(ctx, l, layerindex.Source{At: metadata})
		if err != nil {
			return named(f.img.Resolved.Ref, err)
		}
		f.save(i, layerindex.Trusted, z, ModeTOC)
	}
	return nil
}

// findPublished takes the indexes that need no pull: a layer's own table of contents, or else the image's attached
// index or that in Options.IndexLocation. Layers that remain without one get a reason. A small one among them is pulled at once, beside the downloads of
// the other indexes, if pullSmall says so; its argument is nil without an attached index.
func (f *finder) findPublished(ctx context.Context, pullSmall func(*foundIndex) bool) error {
	var profile sync.WaitGroup
	defer profile.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	g, layerCtx := panics.WithContext(ctx)
	g.SetLimit(2 * parallelPulls())

	var found *foundIndex
	var gaveUp, locationFailed bool
	need := indexNeed{required: f.o.RequireLazy, saves: f.unindexedBytes()}
	needed, located := need.saves > 0, f.lookUpLocation(ctx, need)
	attached := await.OnceValues(func() (_ *foundIndex, why string) {
		switch {
		case !needed || f.o.Repo == nil:
			return nil, ""
		case f.o.NoIndex:
			return nil, "index.use is false"
		case f.o.Trust == TrustBuilt:
			return nil, "" // findLayer has the reason
		}
		found, why, gaveUp = f.o.findIndex(layerCtx, f.img.Resolved, need)
		if ix := found; ix != nil && ix.profile != nil {
			profile.Go(func() { panics.Log(func() { f.profile = f.fetchProfile(ctx, ix) }) })
		}
		if !coversAllButSmall(found, f.img.Resolved.Layers) {
			indexes, err := located.index()
			if err != nil {
				why += fmt.Sprintf(", and index.location cannot be read: %v", err)
			}
			locationFailed = origin.Unavailable(err)
			found = extend(found, indexes)
		}
		return found, why
	})
	for _, i := range f.wanted() {
		g.Go(func() error {
			f.reports[i].Reason = f.findLayer(layerCtx, i, attached)
			l := f.layer(i)
			if f.img.Layers[i].Indexed() {
				return nil
			}
			if l.Size >= WholeBelow || layerCtx.Err() != nil {
				return layerCtx.Err()
			}
			if ix, _ := attached(); !pullSmall(ix) {
				return nil
			}
			f.o.Progress.expect(l.Digest, l.Size)
			return f.pull(layerCtx, i, 1)
		})
	}
	if err := g.Wait(); err != nil {
		return err
	}
	stalled := found != nil && found.stalled.Load() != nil
	switch {
	case locationFailed:
		f.doWithoutRegistry(ctx, "index.location or the home directory", "verify that it is available")
	case gaveUp || stalled:
		f.doWithoutRegistry(ctx, "the registry", "keep indexes in a shared directory (index.location)")
	case found != nil && found.Digest != "":
		f.noteUnusable(found)
	}
	profile.Wait()
	if later := located.profile(); later != nil { // the attached one may be from a short test
		f.profile = MergeProfiles([][]byte{f.profile, later})
	}
	if found != nil {
		f.usedAttached = found.Digest != ""
		f.fetched = found.Bytes + int64(len(f.profile))
	}
	for _, r := range f.reports {
		if r.Mode == ModeIndex {
			f.fetched += r.Index
		}
	}
	return nil
}

// unindexedBytes returns the size of the layers that need an index for a lazy start, and have none yet.
func (f *finder) unindexedBytes() (n int64) {
	for _, i := range f.wanted() {
		if size := f.layer(i).Size; size >= WholeBelow {
			n += size
		}
	}
	return n
}

// doWithoutRegistry is called after the search for an index has failed at source.
func (f *finder) doWithoutRegistry(ctx context.Context, source, remedy string) {
	if f.unindexedBytes() > 0 && f.o.Trust == TrustAttached {
		f.useCopiedIndexes(ctx)
	}
	if n := f.unindexedBytes(); n > 0 && !f.o.offline {
		f.fallback = fmt.Sprintf("the lookup of an index failed because %s was slow or returned errors, so the start waited for %.0f MB; %s",
			source, float64(n)/1e6, remedy)
	}
}

// noteUnusable tells the user if an attached index lists a layer that has to be downloaded nevertheless.
func (f *finder) noteUnusable(attached *foundIndex) {
	isListed := func(i int) bool { return f.layer(i).Size >= WholeBelow && attached.has(f.layer(i).Digest) }
	if slices.ContainsFunc(f.wanted(), isListed) && !f.o.Repo.RangesIgnored() {
		f.fallback = fmt.Sprintf("its index is incomplete or damaged, so the start waited for %.0f MB; run 'muster index push' for it again",
			float64(f.unindexedBytes())/1e6)
	}
}

// findLayer gives layer i a published index, or says why there is none.
func (f *finder) findLayer(ctx context.Context, i int, attached func() (*foundIndex, string)) (reason string) {
	if f.o.Trust == TrustBuilt {
		return "only indexes that nodes have built are trusted"
	}
	if f.o.Repo != nil && f.o.Repo.RangesIgnored() {
		return "the registry ignores ranges, so a layer can only be fetched whole"
	}
	l, scope := f.layer(i), f.o.Trust.Scope(f.img.Resolved)
	blob := &blobReader{ctx: ctx, chain: f.blobs.chain, ref: l.Ref()}
	z, err := ownTOC(l, blob)
	if err == nil {
		f.reports[i].Index, f.hints[i] = blob.n, estargzHints(i, z)
		f.save(i, scope, z, ModeTOC)
		return ""
	}
	if !errors.Is(err, errNoTOC) {
		reason = fmt.Sprintf("its own table of contents cannot be used: %v; ", err)
	}
	ix, why := attached()
	if l.Size < WholeBelow && (ix == nil || !ix.has(l.Digest)) {
		return reason + "small layers are fetched whole"
	}
	if ix == nil {
		return reason + why
	}
	digests := make(chan int64, 1)
	go panics.Log(func() {
		defer close(digests)
		digests <- f.o.fetchDigests(ctx, ix, f.img.Resolved, l.Digest)
	})
	fetchingList := f.fetchPrefetchList(ctx, ix, l.Digest)
	z, n, err := ix.ztocOf(ctx, f.o.Repo, l)
	list := <-fetchingList
	n += <-digests + int64(len(list))
	if err == nil && !layerindex.Interprets(z, l) {
		err = errNoEntry
	}
	if err != nil {
		return reason + fmt.Sprintf("index %.19s: %v", cmp.Or(ix.Digest, "in index.location"), err)
	}
	f.reports[i].Index, f.hints[i] = n, sociHints(i, z, list)
	f.save(i, scope, z, ModeIndex)
	return ""
}

// errNoTOC says that a layer does not claim to have its own table of contents.
var errNoTOC = errors.New("no table of contents")

// ownTOC reads the table of contents of an eStargz or zstd:chunked layer. Only one whose digest is in the manifest is
// used; without that, such a layer is gzip or zstd like any other.
func ownTOC(l origin.Descriptor, blob *blobReader) (z *ztoc.Ztoc, err error) {
	switch digest := l.Annotations[ztoc.EStargzDigestAnnotation]; {
	case l.Content.Format != 0:
		return nil, errNoTOC
	case strings.HasSuffix(l.MediaType, "zstd"):
		z, err = ztoc.ParseZstdChunked(blob, l.Size, l.Annotations)
		if errors.Is(err, ztoc.ErrUnsupported) && blob.n == 0 {
			return nil, errNoTOC
		}
	case digest != "":
		var d ztoc.Digest
		if d, err = ztoc.ParseDigest(digest); err == nil {
			z, err = ztoc.ParseEStargz(blob, l.Size, d)
		}
	default:
		return nil, errNoTOC
	}
	if err != nil {
		return nil, err
	}
	z.Blob = l.Digest
	return z, nil
}

// fetchedWhole names the layers that have to be fetched before the image can be mounted, and why. It is empty if none has.
func (f *finder) fetchedWhole() string {
	var why []string
	for _, i := range f.missing() {
		if r := f.reports[i]; r.Size >= WholeBelow {
			why = append(why, fmt.Sprintf("%.19s (%.1f MB): %s", r.Digest, float64(r.Size)/1e6, r.Reason))
		}
	}
	return strings.Join(why, "; ")
}

// checkLazy enforces Options.RequireLazy.
func (f *finder) checkLazy() error {
	why := f.fetchedWhole()
	if why == "" || !f.o.RequireLazy {
		return nil
	}
	remedy := map[IndexTrust]string{
		TrustAttached: "push an index with `muster index push`, or ",
		TrustCovered:  "push an index with `muster index push` and --soci-v2-tag or --to-location, or ",
	}[f.o.Trust]
	return fmt.Errorf("image %s: %w: %s; %sallow a first pull", f.img.Resolved.Ref, ErrNotLazy, errtext.Cause(why), remedy)
}
