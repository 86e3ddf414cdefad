package image

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/index/published"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/memlimit"
	"github.com/muster-hpc/muster/internal/panics"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/ztoc"
)

// A locationLookup is a search in Options.IndexLocation. Its functions wait for the result, and return nil if there is none.
type locationLookup struct {
	index   func() (published.Indexes, error) // a missing entry is no error
	profile func() []byte
}

// locations returns the index locations to search. Options.IndexLocation may be nil, one location, or a list of locations.
func (o Options) locations() []origin.IndexLocation {
	if several, ok := o.IndexLocation.(interface{ Locations() []origin.IndexLocation }); ok {
		return several.Locations()
	}
	if o.IndexLocation == nil {
		return nil
	}
	return []origin.IndexLocation{o.IndexLocation}
}

// lookUpLocation begins the search, so that it runs beside that for an attached index. Cancel ctx to end it.
func (f *finder) lookUpLocation(ctx context.Context, need indexNeed) locationLookup {
	o, img := f.o, f.img.Resolved
	if o.IndexLocation == nil || o.NoIndex || o.Trust == TrustBuilt || o.Repo == nil || img.Ref.IsFile() || f.fetchedWhole() == "" {
		return locationLookup{func() (published.Indexes, error) { return nil, nil }, func() []byte { return nil }}
	}
	l := locationLookup{
		index:   await.OnceValues(func() (published.Indexes, error) { return o.locatedIndexes(ctx, img, need) }),
		profile: await.OnceValue(func() []byte { return o.locatedProfile(ctx, img) }),
	}
	go l.index()
	go l.profile()
	return l
}

// locatedIndexes collects layer indexes from one location after another, until every large layer has one.
func (o Options) locatedIndexes(ctx context.Context, img origin.Image, need indexNeed) (all published.Indexes, errs error) {
	all = published.Indexes{}
	lacksIndex := func(l origin.Descriptor) bool { return l.Size >= WholeBelow && all[l.Digest].Packed == nil }
	for _, location := range o.locations() {
		errs = errors.Join(errs, o.askLocation(ctx, img, "layer indexes", need, func(ctx context.Context) error {
			found, err := published.GetIndexes(ctx, location, img, maxLocatedIndexes())
			if err == nil {
				maps.Copy(found, all)
				all = found
			}
			return err
		}))
		if !slices.ContainsFunc(img.Layers, lacksIndex) {
			break
		}
	}
	return all, errs
}

// useCopiedIndexes takes the missing indexes from what Publisher.PutAttached has written on another node. The registry is asked first,
// because its index may have been corrected since.
func (f *finder) useCopiedIndexes(ctx context.Context) {
	ctx, cancel := origin.Optional(ctx)
	defer cancel()
	for _, location := range f.o.locations() {
		copied, err := published.GetAttached(ctx, location, f.img.Resolved, maxLocatedIndexes())
		if err != nil {
			continue
		}
		ix := extend(nil, copied)
		for _, i := range f.wanted() {
			f.reports[i].Reason = f.findLayer(ctx, i, func() (*foundIndex, string) { return ix, f.reports[i].Reason })
		}
		return
	}
}

func maxLocatedIndexes() int64 { return min(layerindex.MaxSize, memlimit.Available().Bytes/4) }

// locatedProfile returns the union of the startup profiles in all locations, encoded, or nil if there is none.
func (o Options) locatedProfile(ctx context.Context, img origin.Image) []byte {
	var all [][]byte
	for _, location := range o.locations() {
		_ = o.askLocation(ctx, img, "a startup profile", indexNeed{}, func(ctx context.Context) error {
			p, err := published.GetProfile(ctx, location, img)
			if err == nil {
				all = append(all, p.Encode())
			}
			return err
		})
	}
	return MergeProfiles(all)
}

// askLocation calls get, which reads from an index location, and logs a failure. The parameter what names the data for the log.
// It is not an error if the location lacks the data.
func (o Options) askLocation(ctx context.Context, img origin.Image, what string, need indexNeed, get func(context.Context) error) error {
	asking, cancel := need.limit(ctx)
	defer cancel()
	err := panics.Catch(func() error { return get(asking) })
	if err == nil || errors.Is(err, origin.ErrNotFound) || ctx.Err() != nil {
		return nil
	}
	log := o.Log.Info
	// Warn if the registry's policy blocks the read. Unlike an outage, such a block does not end by itself.
	if published.IsWithheld(err) {
		log = o.Log.Warn
	}
	log("cannot read "+what+" from index.location", "image", img.Ref, "cause", err)
	return err
}

// UpdateProfile merges the startup profiles in Options.IndexLocation into the cached profile. Call it before pushing an index:
// if the image has run only on other nodes, this node has not recorded a profile itself.
func (im *Image) UpdateProfile(ctx context.Context) {
	if im.o.NoIndex || im.Resolved.Ref.IsFile() {
		return
	}
	if p, err := lazyfs.DecodeProfile(im.o.locatedProfile(ctx, im.Resolved)); err == nil {
		im.o.mergeProfile(im.indexed, p)
	}
}

// ListLocation describes the layer indexes and the startup profile that a location has for an image. It returns
// origin.ErrNotFound if the location has no layer index for the image. The result's Digest is computed over the layer indexes,
// concatenated in the order of the layers.
func ListLocation(ctx context.Context, location origin.IndexLocation, img origin.Image) (ListedIndex, error) {
	indexes, err := published.GetIndexes(ctx, location, img, maxLocatedIndexes())
	if err != nil {
		return ListedIndex{}, err
	}
	if len(indexes) == 0 {
		return ListedIndex{}, origin.ErrNotFound
	}
	var content []byte
	for _, l := range img.Layers {
		content = append(content, indexes[l.Digest].Packed...)
	}
	listed := ListedIndex{Digest: ztoc.DigestOf(content), Version: "location"}
	listed.fill(extend(nil, indexes))
	if p, err := published.GetProfile(ctx, location, img); err == nil {
		listed.Profile, listed.Bytes = true, listed.Bytes+int64(len(p.Encode()))
	}
	return listed, nil
}

// extend adds the layers that an attached index lacks, as if their blobs had been fetched. ix may be nil.
func extend(ix *foundIndex, indexes published.Indexes) *foundIndex {
	if ix == nil && len(indexes) > 0 {
		ix = withPacked(origin.Index{})
	}
	add := func(to map[ztoc.Digest]packedTable, layer ztoc.Digest, b []byte) {
		if len(b) == 0 {
			return
		}
		t := &tables{Descriptor: origin.Descriptor{Digest: ztoc.DigestOf(b), Size: int64(len(b))}, several: true}
		t.once.Do(func() { t.b = b })
		to[layer] = packedTable{t, ztoc.Range{End: t.Size}}
	}
	for layer, l := range indexes {
		if !ix.has(layer) {
			add(ix.packed, layer, l.Packed)
			add(ix.digests, layer, l.Digests)
		}
	}
	return ix
}

// PushToLocation writes the image's packed layer indexes, file digests and startup profile to Options.IndexLocation, and
// describes them. Its Digest and Manifest are empty. The image must have been opened with Options.Verified, so that a push
// corrects a wrong entry instead of repeating it.
func (im *Image) PushToLocation(ctx context.Context) (*Index, error) {
	img, location := im.Resolved, im.o.IndexLocation
	if location == nil || !im.o.Verified || img.Ref.IsFile() {
		return nil, fmt.Errorf("image %s: %w: that needs index.location, and an image that is not a file", img.Ref, origin.ErrUsage)
	}
	x, indexes := &Index{Subject: img.Digest}, published.Indexes{}
	for i, l := range im.indexed.Layers {
		report := IndexLayer{Digest: l.Digest, Size: l.Size, Reason: im.whyNotIndexed(i)}
		if report.Reason == "" {
			packed, err := l.Index.Packed()
			if err != nil {
				return nil, fmt.Errorf("layer %s: %w", l.Digest, err)
			}
			digests, err := im.ownDigests(ctx, l.Descriptor)
			if err != nil {
				return nil, err
			}
			indexes[l.Digest] = published.Layer{Packed: packed, Digests: digests}
			report.Packed, report.Digests = int64(len(packed)), int64(len(digests))
		}
		x.Layers = append(x.Layers, report)
	}
	profile := im.keptProfile()
	if len(indexes) == 0 && len(profile) == 0 {
		return nil, fmt.Errorf("image %s: %w: no layer needs an index (%s)", img.Ref, ErrNoIndexNeeded, reasons(x.Layers))
	}
	var err error
	if len(indexes) > 0 {
		err = published.RenewIndexes(ctx, location, img, indexes)
	}
	x.Profile = int64(len(profile))
	if err == nil && x.Profile > 0 {
		err = published.AddProfile(ctx, location, img, profile)
	}
	return x, err
}
