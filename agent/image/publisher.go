package image

import (
	"bytes"
	"context"
	"maps"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/index/published"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

// A Publisher writes an open image's layer indexes and startup profile to one index location. Normally it contacts the location
// only when there is new data: a layer that was just indexed, or a profile that has changed. Once a day, a node also publishes
// its cached data, because an earlier attempt may have failed or the location may have been pruned.
//
// Its methods must not be called concurrently, or after the image is closed.
type Publisher struct {
	im       *Image
	location origin.IndexLocation
	offerAll bool
	offered  []byte // the last known startup profile; PutProfile publishes the cached profile only if the two differ
	profiles published.ProfileMerger
}

// Publisher returns a Publisher that writes to location. The parameter name identifies the location in this node's record of
// when the image was last published there. The image must not be a file.
func (im *Image) Publisher(name string, location origin.IndexLocation) *Publisher {
	record := store.File{Kind: store.KindRef, Key: store.Key("published " + im.startKey + " to " + name)}
	today := time.Now().UTC().Format(time.DateOnly)
	p := &Publisher{im: im, location: location, offerAll: im.Pulled() || !fileContains(im.o.Store, record, today)}
	if p.offerAll {
		// Ignore the error: without this record, the next start merely contacts the location again.
		_ = im.o.Store.PutBytes(record.Kind, record.Key, []byte(today))
	} else {
		p.offered = im.keptProfile()
	}
	return p
}

// Pulled reports whether opening the image required downloading and indexing a layer of at least WholeBelow bytes.
func (im *Image) Pulled() bool {
	return slices.ContainsFunc(im.Layers, func(l LayerReport) bool { return l.Mode == ModePulled && l.Size >= WholeBelow })
}

// PutIndexes writes the layer indexes that the location lacks. It publishes only indexes that were built from the layers
// themselves. An index that is attached to the image is left out: it is trusted only for its own repository, whereas the
// location serves copies of the image in every repository.
//
// The sources are other locations that only a Publisher writes to. They supply the indexes that were built on other nodes.
func (p *Publisher) PutIndexes(ctx context.Context, sources []origin.IndexLocation) error {
	if !p.offerAll {
		return nil
	}
	im := p.im
	var built []int
	lacksLarge := false
	for i, l := range im.indexed.Layers {
		switch {
		case im.whyNotIndexed(i) != "":
		case l.Index.Scope == layerindex.Trusted || im.Layers[i].Mode == ModePulled:
			built = append(built, i)
		case l.Size >= WholeBelow:
			lacksLarge = true
		}
	}
	indexes := published.Indexes{}
	for _, source := range sources {
		if lacksLarge {
			// Ignore the error, because most sources have no indexes for this image.
			found, _ := published.GetIndexes(ctx, source, im.Resolved, maxLocatedIndexes())
			maps.Copy(indexes, found)
		}
	}
	if len(indexes) == 0 && !slices.ContainsFunc(built, func(i int) bool { return im.Layers[i].Size >= WholeBelow }) {
		return nil
	}
	present, err := published.GetIndexes(origin.ForUpdate(ctx), p.location, im.Resolved, maxLocatedIndexes())
	if err != nil && !published.IsMissing(err) {
		return err
	}
	maps.DeleteFunc(indexes, func(layer ztoc.Digest, _ published.Layer) bool { return present[layer].Packed != nil })
	for _, i := range built {
		l := im.indexed.Layers[i]
		if present[l.Digest].Packed != nil {
			continue
		}
		packed, err := l.Index.Packed()
		if err != nil {
			return err
		}
		indexes[l.Digest] = published.Layer{Packed: packed, Digests: layerindex.In(im.o.Store).Digests(l.Digest, layerindex.Trusted)}
	}
	if len(indexes) == 0 {
		return nil
	}
	maps.Copy(indexes, present)
	return published.PutIndexes(ctx, p.location, im.Resolved, indexes)
}

// PutAttached writes a copy of an attached index that has just been fetched. It serves nodes that the registry does not answer in time.
func (p *Publisher) PutAttached(ctx context.Context) error {
	im, indexes := p.im, published.Indexes{}
	if !im.attached || im.Resolved.Ref.IsLocal() {
		return nil
	}
	for _, l := range im.indexed.Layers {
		if l.Index.Scope != layerindex.Repository(im.Resolved.Ref) || l.Index.Format.Chunked() {
			continue
		}
		packed, err := l.Index.Packed()
		if err != nil {
			return err
		}
		indexes[l.Digest] = published.Layer{Packed: packed}
	}
	if len(indexes) == 0 {
		return nil
	}
	return published.PutAttached(ctx, p.location, im.Resolved, indexes)
}

// PutProfile merges the cached startup profile into the profile that the location stores.
func (p *Publisher) PutProfile(ctx context.Context) error {
	profile := p.im.keptProfile()
	if len(profile) == 0 || bytes.Equal(profile, p.offered) {
		return nil
	}
	p.offered = profile
	return p.profiles.Add(ctx, p.location, p.im.Resolved, profile)
}
