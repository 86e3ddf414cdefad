package image

import (
	"context"

	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/ztoc"
)

// A Surveyed image is resolved, and has the indexes that can be had without pulling it. One node of a job finds that out
// for all.
type Surveyed struct {
	Image origin.Image
	// Tables are the packed indexes, one for each layer that was asked for (Options.Layers); nil where it has to be built.
	Tables [][]byte
	// Reasons say why there is none.
	Reasons  []string
	Whole    string // names the layers that have to be fetched before the image can be mounted, and why; empty: none has to
	Profile  []byte // startup profile, encoded; nil: none is known
	Hints    []byte // a profile from the publisher's prefetch lists, for want of a recorded one; may be nil
	Start    string // names the profile in a store (KeptProfile); empty: not all indexes are known
	Offline  bool   // as Image.Offline
	Bytes    int64  // that came from the origin
	Fallback string // see Image.Fallback

	updateDigests func(context.Context)
}

// UpdateDigests replaces the attached file digests that were cached before the survey by the registry's current ones. Call
// it before matching them with another image's.
func (s *Surveyed) UpdateDigests(ctx context.Context) {
	if s.updateDigests != nil {
		s.updateDigests(ctx)
	}
}

// maxSurveyed bounds what Survey pulls. Beyond it, the nodes of a job build the indexes in less time than one alone.
const maxSurveyed = 4 * WholeBelow

// Survey does the first half of Open: it resolves the image and looks for its layer indexes. It normally pulls no layers. The exception is
// an image in which only a few small layers lack an index: Survey pulls and indexes those layers. This case is common, because the indexes
// attached to an image do not cover layers smaller than WholeBelow.
//
// Survey uses these Options: Repo, Store, Platform, Layers, RequireLazy, SpanSize, Tool, NoIndex, Trust, IndexLocation, Requests,
// OnFetch, OnResolved, PeerIndexes, Compare and Log. It uses Job only for an image that is Offline.
func Survey(ctx context.Context, opts Options) (*Surveyed, error) {
	o := opts.withDefaults()
	file := o.cacheFile()
	defer file.close()
	r, err := o.resolve(ctx)
	if err != nil {
		return nil, err
	}
	file.resolved(r.Image)
	o.offline, o.Trust = r.offline, o.Trust.For(r.Ref)
	if !o.offline {
		o.Job = ""
	}
	img, loader, blobs := r.Lowest(o.Layers), layerindex.In(o.Store).Loader(), newBlobs(o, o.Repo)
	defer loader.Close()
	defer blobs.Close()

	f := newFinder(o, img, blobs, loader)
	if err := f.indexFiles(ctx); err != nil {
		return nil, err
	}
	f.askPeers(ctx)
	if err := f.findPublished(ctx, func(ix *foundIndex) bool { return !o.Compare && coversAllButSmall(ix, img.Layers) }); err != nil {
		return nil, err
	}
	f.loadHints()
	f.saveHints()
	if o.Compare {
		f.completeDigests(ctx)
	}
	if err := f.checkLazy(); err != nil {
		return nil, err
	}
	s := &Surveyed{Image: r.Image, Offline: r.offline, Whole: f.fetchedWhole(), Fallback: f.fallback}
	unconfirmed := f.unconfirmedDigests()
	s.updateDigests = func(ctx context.Context) { o.updateDigests(ctx, img, unconfirmed) }
	if !o.Compare && f.onlySmallMissing() || img.File != nil { // resolving an archive has cached its layers
		if err := f.pullMissing(ctx); err != nil {
			return nil, err
		}
	}
	for i := range img.Layers {
		packed, reason := f.packForJob(i)
		s.Tables, s.Reasons = append(s.Tables, packed), append(s.Reasons, reason)
	}
	if len(f.missing()) == 0 { // the key of a profile depends on the indexes
		s.Start = f.img.StartKey()
		f.cacheProfile()
		s.Profile = KeptProfile(o.Store, s.Start)
		if p := f.hintedProfile(); len(p.Ranges) > 0 {
			s.Hints = p.Encode()
		}
	}
	s.Bytes = r.fetched + f.fetched + blobs.chain.Stats().OriginBytes
	return s, nil
}

// askPeers takes indexes from Options.PeerIndexes. It caches none: the job's nodes do that, within their trust rules.
func (f *finder) askPeers(ctx context.Context) {
	missing := f.missing()
	if f.o.PeerIndexes == nil || len(missing) == 0 {
		return
	}
	var layers []origin.Descriptor
	for _, i := range missing {
		layers = append(layers, f.layer(i))
	}
	for k, packed := range f.o.PeerIndexes(ctx, f.img.Resolved, layers) {
		z, err := ztoc.Unpack(packed)
		if err == nil && layerindex.Describes(z, layers[k]) {
			f.use(missing[k], layerindex.Index{Ztoc: z, Scope: layerindex.Content(ztoc.DigestOf(packed))}, ModeKept)
		}
	}
}

// packForJob returns the packed index of layer i, or why there is none that other nodes can use.
func (f *finder) packForJob(i int) (packed []byte, reason string) {
	l, r := f.img.Layers[i], f.reports[i]
	if !l.Indexed() || l.Derived() {
		return nil, r.Reason
	}
	packed, err := l.Index.Packed()
	if err != nil {
		return nil, err.Error()
	}
	if r.Mode == ModeIndex || r.Mode == ModeTOC { // the job will look for it by digest, and need not write it again
		layerindex.In(f.o.Store).Promote(l.Digest, l.Index.Scope, layerindex.Content(ztoc.DigestOf(packed)))
	}
	return packed, r.Reason
}

// coversAllButSmall reports whether an attached index, which may be nil, lacks only layers that Survey will pull.
func coversAllButSmall(ix *foundIndex, layers []origin.Descriptor) bool {
	if ix == nil {
		return false
	}
	var uncovered []origin.Descriptor
	for _, l := range layers {
		if !ix.has(l.Digest) {
			uncovered = append(uncovered, l)
		}
	}
	return fewAndSmall(uncovered)
}

// onlySmallMissing reports whether some layers have an index, and Survey can pull the rest.
func (f *finder) onlySmallMissing() bool {
	var missing []origin.Descriptor
	for _, i := range f.missing() {
		missing = append(missing, f.layer(i))
	}
	return len(missing) < len(f.img.Layers) && fewAndSmall(missing)
}

func fewAndSmall(layers []origin.Descriptor) bool {
	var total int64
	for _, l := range layers {
		if l.Size >= WholeBelow {
			return false
		}
		total += l.Size
	}
	return total <= maxSurveyed
}
