package image

import (
	"cmp"
	"context"
	"slices"
	"sync"

	"github.com/muster-hpc/muster/agent/image/internal/rootfs"
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/index/reuse"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/panics"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/ztoc"
)

// A job's resolver plans the reuse of earlier versions for all its nodes. This file does so for an image that is opened
// without a job, from this cache alone. Its user can read the whole cache, so access needs no check.

// planName names the cached reuse plan of an image.
func (o Options) planName(img origin.Image) string {
	return cmp.Or(o.Job, o.Trust.Key("alone "+img.Ref.WithDigest(img.Digest).String()))
}

// earlierVersions lists the images of the same repository that this cache had before img.
func (o Options) earlierVersions(img origin.Image) reuse.Nodes {
	if img.Ref.IsFile() || o.Layers > 0 {
		return reuse.Nodes{{}}
	}
	resolved := func(d ztoc.Digest) (origin.Image, error) { return Cached(o.Store, img.Ref.WithDigest(d), o.Platform) }
	list := reuse.Cached(o.Store, img.Ref, img.Digest, resolved)
	return reuse.Nodes{{InJob: true, Versions: list}}
}

func (o Options) chooseVersions(img origin.Image) []reuse.Version {
	return o.earlierVersions(img).Choose(img.Digest, reuse.Blobs(img))
}

// findPlan returns the image's reuse plan, or nil. A plan is kept while its donors last and its file digests are current,
// because the warm file belongs to it.
func (f *finder) findPlan(ctx context.Context) *reuse.Plan {
	st, name := f.o.Store, f.o.planName(f.img.Resolved)
	incomplete := slices.DeleteFunc(slices.Clone(f.img.Layers), func(l rootfs.Layer) bool {
		return l.Derived() || l.Content.Format != 0 || st.Present(l.Ref()) == l.Size
	})
	// The kernel reads a squashfs across tar headers, which donors lack.
	if f.o.Squashfs || f.o.Verified || len(incomplete) == 0 {
		return nil
	}
	plan := reuse.Load(st, name)
	if f.o.Job != "" || plan != nil && len(plan.Layers) == 0 {
		return plan
	}
	if plan != nil && slices.ContainsFunc(plan.Layers, lacksDigestList) {
		plan = nil
	}
	versions := f.o.chooseVersions(f.img.Resolved)
	if plan == nil && len(versions) == 0 {
		return nil
	}
	if f.o.Table == nil { // a live mount keeps its files
		f.updateAllDigests(ctx, versions)
	}
	if plan != nil && f.isCurrent(plan) {
		return plan
	}
	plan = f.makePlan(incomplete, versions)
	f.savePlan(plan)
	return plan
}

// lacksDigestList reports whether a layer's matches cannot be checked against its file digests, as in a plan of release 0.1.0.
func lacksDigestList(l reuse.Layer) bool { return !l.Chunked && l.DigestList == "" }

// savePlan caches the image's plan. nil removes it.
func (f *finder) savePlan(plan *reuse.Plan) {
	var encoded []byte
	if plan != nil {
		encoded = plan.Encode()
	}
	if err := reuse.Save(f.o.Store, f.o.planName(f.img.Resolved), encoded); err != nil && plan != nil {
		f.o.notCached("cannot cache which files are reused", err)
	}
}

// updateAllDigests updates the attached file digests of the image and of its earlier versions.
func (f *finder) updateAllDigests(ctx context.Context, versions []reuse.Version) {
	var wg sync.WaitGroup
	defer wg.Wait()
	img := f.img.Resolved
	start := func(update func()) { wg.Go(func() { panics.Log(update) }) }
	start(func() { f.o.updateDigests(ctx, img, f.unconfirmedDigests()) })
	isOwn := func(layer ztoc.Digest) bool {
		return slices.ContainsFunc(img.Layers, func(l origin.Descriptor) bool { return l.Digest == layer })
	}
	for _, v := range versions {
		earlier, err := Cached(f.o.Store, img.Ref.WithDigest(v.Digest), f.o.Platform)
		if err == nil {
			start(func() { f.o.updateDigests(ctx, earlier, slices.DeleteFunc(f.o.withAttachedDigests(earlier), isOwn)) })
		}
	}
}

// isCurrent reports whether a plan's donors are still cached, and no file digests have changed since it was made.
func (f *finder) isCurrent(plan *reuse.Plan) bool {
	evicted := func(d reuse.Donor) bool { return f.o.Store.Present(d.Blob) == 0 }
	changed := func(p reuse.Part) bool {
		now := f.cachedDigestList(p.Blob.Digest)
		return p.DigestList != "" && now != "" && now != p.DigestList
	}
	return !slices.ContainsFunc(plan.Donors, evicted) && !slices.ContainsFunc(plan.Parts(), changed)
}

// cachedDigestList returns reuse.Part.DigestList for the cached file digests of a layer, or "" without any.
func (f *finder) cachedDigestList(layer ztoc.Digest) ztoc.Digest {
	encoded := layerindex.In(f.o.Store).Digests(layer, f.o.DigestScopes(f.img.Resolved)...)
	if encoded == nil {
		return ""
	}
	return ztoc.DigestOf(encoded)
}

// makePlan matches some layers with earlier versions. An empty plan records that none of them helps.
func (f *finder) makePlan(layers []rootfs.Layer, versions []reuse.Version) *reuse.Plan {
	img := f.img.Resolved
	if len(versions) == 0 {
		return nil
	}
	var targets []reuse.Source
	for _, l := range layers {
		repeated := slices.ContainsFunc(targets, func(s reuse.Source) bool { return s.Index.Blob == l.Digest })
		if s, ok := f.o.cachedSource(img, l.Ref()); ok && !repeated {
			targets = append(targets, s)
		}
	}
	if len(targets) == 0 {
		return nil
	}
	donors := f.o.cachedDonors(img, versions)
	plan := cmp.Or(reuse.Make(targets, donors, true), new(reuse.Plan))
	indexes := layerindex.In(f.o.Store)
	for _, d := range plan.Donors { // a plan names their indexes by digest
		packed := donors[slices.IndexFunc(donors, func(s reuse.Source) bool { return s.Blob() == d.Blob })].Packed
		if err := indexes.Put(origin.Descriptor{Digest: d.Blob.Digest, Size: d.Blob.Size}, layerindex.Content(d.Index), packed); err != nil {
			f.o.notCached("cannot cache a layer index", err, "layer", d.Blob.Digest)
			return nil
		}
	}
	return plan
}

// cachedDonors lists the layers of some versions that img lacks, and that the cache can supply files from.
func (o Options) cachedDonors(img origin.Image, versions []reuse.Version) (donors []reuse.Source) {
	seen := reuse.Blobs(img)
	for _, v := range versions {
		for _, l := range v.Layers {
			if slices.Contains(seen, l.Blob) {
				continue
			}
			seen = append(seen, l.Blob)
			s, ok := o.cachedSource(img, l.Blob)
			if ok {
				s.Has = reuse.Snapshot(o.Store, l.Blob)
			}
			if s.Has != nil {
				donors = append(donors, s)
			}
		}
	}
	return donors
}

// cachedSource returns a layer of img or of an earlier version, if its index and file digests are cached and valid for img.
func (o Options) cachedSource(img origin.Image, layer ztoc.BlobRef) (reuse.Source, bool) {
	indexes := layerindex.In(o.Store)
	packed := indexes.Get(origin.Descriptor{Digest: layer.Digest, Size: layer.Size}, o.scopes(img)...)
	return reuse.NewSource(packed, indexes.Digests(layer.Digest, o.DigestScopes(img)...))
}

// carryProfile gives an image without a startup profile that of the newest earlier version that has one.
func (f *finder) carryProfile() {
	st, key := f.o.Store, f.img.StartKey()
	if st.Has(store.KindProfile, key) {
		return
	}
	for _, v := range f.o.earlierVersions(f.img.Resolved).Newest("") {
		img, err := Cached(st, f.img.Resolved.Ref.WithDigest(v.Digest), f.o.Platform)
		if err != nil || !v.Profiled {
			continue
		}
		earlier, ok := withCachedIndexes(f.loader, img, f.o.scopes(img)...)
		if !ok {
			continue
		}
		p, err := lazyfs.DecodeProfile(KeptProfile(st, earlier.StartKey()))
		if err != nil {
			continue
		}
		p = reuse.TranslateProfile(p, indexesOf(earlier), indexesOf(f.img))
		if len(p.Ranges) > 0 {
			f.o.mergeProfile(f.img, p)
		}
		return
	}
}

func indexesOf(img rootfs.Image) (list []*ztoc.Ztoc) {
	for _, l := range img.Layers {
		list = append(list, l.Index.Ztoc)
	}
	return list
}
