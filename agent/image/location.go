package image

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/muster-hpc/muster/agent/image/internal/memlimit"
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/index/published"
	"github.com/muster-hpc/muster/agent/internal/panics"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/ztoc"
)

// A locationLookup is a search in Options.IndexLocation. Its functions wait for the result, and return nil if there is none.
type locationLookup struct {
	index   func() (published.Indexes, error) // a missing entry is no error
	profile func() []byte
}

// lookUpLocation begins the search, so that it runs beside that for an attached index. Cancel ctx to end it.
func (f *finder) lookUpLocation(ctx context.Context) locationLookup {
	o, img := f.o, f.img.Resolved
	if o.IndexLocation == nil || o.NoIndex || o.Repo == nil || img.Ref.IsFile() || f.fetchedWhole() == "" {
		return locationLookup{func() (published.Indexes, error) { return nil, nil }, func() []byte { return nil }}
	}
	ask := func(what string, required bool, get func(context.Context) error) error {
		asking := ctx
		if !required {
			var cancel context.CancelFunc
			asking, cancel = origin.Optional(ctx)
			defer cancel()
		}
		err := panics.Catch(func() error { return get(asking) })
		if err == nil || errors.Is(err, origin.ErrNotFound) || ctx.Err() != nil {
			return nil
		}
		o.Log.Info("cannot read "+what+" from index.location", "image", img.Ref, "cause", err)
		return err
	}
	l := locationLookup{
		index: sync.OnceValues(func() (indexes published.Indexes, err error) {
			err = ask("layer indexes", o.RequireLazy, func(ctx context.Context) (err error) {
				indexes, err = published.GetIndexes(ctx, o.IndexLocation, img, min(layerindex.MaxSize, memlimit.Available().Bytes/4))
				return err
			})
			return indexes, err
		}),
		profile: sync.OnceValue(func() (encoded []byte) {
			_ = ask("a startup profile", false, func(ctx context.Context) error {
				p, err := published.GetProfile(ctx, o.IndexLocation, img)
				if err == nil {
					encoded = p.Encode()
				}
				return err
			})
			return encoded
		}),
	}
	go l.index()
	go l.profile()
	return l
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
			packed, err := ztoc.Pack(l.Index.Ztoc)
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
		err = published.PutIndexes(ctx, location, img, indexes)
	}
	x.Profile = int64(len(profile))
	if err == nil && x.Profile > 0 {
		err = published.AddProfile(ctx, location, img, profile)
	}
	return x, err
}
