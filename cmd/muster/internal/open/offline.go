package open

import (
	"context"
	"strings"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer"
)

// fromOwnSources opens an image without sharing. If this node has never used it and the registry is unavailable, it takes the version that
// the Apptainer wrapper most recently resolved on any node, provided that Apptainer's cache has all its layers. outageSeen says
// that the agent has just failed to reach the registry.
func (p Opener) fromOwnSources(ctx context.Context, name string, ref origin.Reference, o image.Options, outageSeen bool) (*image.Image, error) {
	if p.Confirmed || o.LastDigest != "" || o.Platform != "" || ref.IsLocal() {
		return p.direct(ctx, name, ref, o)
	}
	record, cached := p.inApptainersCache(name)
	if !cached {
		return p.direct(ctx, name, ref, o)
	}
	down := OutageOf(o.Store, ref)
	if !down.IsKnown() && !outageSeen {
		img, err := p.direct(ctx, name, ref, o)
		if !origin.Unavailable(err) {
			return img, err
		}
	}
	record.Restore(o.Store, ref)
	o.LastDigest = record.Image.Digest
	img, err := p.direct(ctx, name, ref, o)
	down.Record(err == nil && img.Offline)
	return img, err
}

func (p Opener) inApptainersCache(name string) (apptainer.Record, bool) {
	for _, cache := range p.caches() {
		record, err := cache.Last("docker://" + strings.TrimPrefix(name, "docker://")).Record()
		if err == nil && p.IsInApptainersCache(record.Image) {
			return record, true
		}
	}
	return apptainer.Record{}, false
}

// hasOwnCopy reports whether the user's caches could start a registry's image during an outage.
func (s *start) hasOwnCopy() bool {
	if s.ref.IsLocal() {
		return false
	}
	last, err := cachedVersion(s.ref, s.options)
	if err == nil && s.isCached(last, s.options.Store) {
		return true
	}
	_, hasLayers := s.inApptainersCache(s.name)
	wrapperHasSIF := s.StagedOnly && s.Apptainer.Last(s.name).Find() != ""
	return hasLayers || wrapperHasSIF
}

// isCached reports whether one of the user's caches has all layers of an image.
func (p Opener) isCached(img origin.Image, cache *store.Store) bool {
	onNode := p.NodeCache != nil && hasLayers(p.NodeCache, img)
	return onNode || hasLayers(cache, img) || p.IsInApptainersCache(img)
}

// An Outage records that this node has waited in vain for a registry. Many compute nodes can never reach one, so later starts of cached
// images ask it only briefly.
type Outage struct{ marker marker }

// OutageOf returns the record for the registry of ref.
func OutageOf(cache *store.Store, ref origin.Reference) Outage {
	return Outage{newMarker(cache, "waited", ref.Registry)}
}

// IsKnown reports whether the registry was unavailable the last time.
func (o Outage) IsKnown() bool { return o.marker.isSet() }

// Record notes the outcome of a request.
func (o Outage) Record(unavailable bool) { o.marker.set(unavailable) }
