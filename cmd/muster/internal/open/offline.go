package open

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer"
	"github.com/muster-hpc/muster/cmd/muster/internal/lifecycle"
	"github.com/muster-hpc/muster/internal/outage"
	"github.com/muster-hpc/muster/ztoc"
)

// fromOwnSources opens an image without sharing. If this node has never used it and the registry is unavailable, it takes the version that
// the Apptainer wrapper most recently resolved on any node, provided that Apptainer's cache has all its layers. outageSeen says
// that the agent has just failed to reach the registry.
func (p Opener) fromOwnSources(ctx context.Context, name string, ref origin.Reference, o image.Options, outageSeen bool) (*image.Image, error) {
	if p.Confirmed || o.LastDigest != "" || o.Platform != "" || ref.IsLocal() {
		return p.direct(ctx, name, ref, o)
	}
	record, cached := p.inApptainersCache(name)
	if !cached || !outage.IsWanted(record.Image, ref.Digest) {
		return p.direct(ctx, name, ref, o)
	}
	if LastOutage(o.Store, ref) == NoOutage && !outageSeen {
		img, err := p.direct(ctx, name, ref, o)
		if !origin.Unavailable(err) {
			return img, err
		}
		RecordOutage(o.Store, ref, Failing)
	}
	record.Restore(o.Store, ref)
	o.LastDigest = record.Image.Digest
	return p.direct(ctx, name, ref, o) // waits only briefly, like any start of a cached image
}

// knowsOfOutage reports whether the agent, or a recent start on this node, has failed to reach the registry.
func (s *start) knowsOfOutage() bool {
	return s.isLike(s.agentErr, origin.ErrUnreachable) || LastOutage(s.options.Store, s.ref) != NoOutage
}

func (p Opener) inApptainersCache(name string) (apptainer.Record, bool) {
	for _, cache := range p.caches() {
		record, err := cache.Last(dockerURI(name)).Record()
		if err == nil && p.IsInApptainersCache(record.Image) {
			return record, true
		}
	}
	return apptainer.Record{}, false
}

// ownCopy returns the version of a registry's image that the user's caches could start during an outage, or "".
func (s *start) ownCopy() ztoc.Digest {
	if s.ref.IsLocal() {
		return ""
	}
	last, err := cachedVersion(s.ref, s.options)
	if err == nil && outage.IsWanted(last, s.Wanted) && s.isCached(last, s.options.Store) {
		return last.Digest
	}
	return s.wrappersCopy()
}

// lastUsed returns the version that the user has last started, and since when. The wrapper starts its SIFs without this package.
func (s *start) lastUsed() (ztoc.Digest, time.Time) {
	mounted, resolved := s.lastUse.Since(), s.Apptainer.LastSince(s.name)
	if s.StagedOnly && resolved.After(mounted) {
		if version := s.wrappersCopy(); version != "" {
			return version, resolved
		}
	}
	return s.options.LastDigest, mounted
}

// wrappersCopyIsNewer reports whether Apptainer's cache has a version of a tag that was resolved after this node's.
func (s *start) wrappersCopyIsNewer() bool {
	isNewer := func(c apptainer.Cache) bool { return c.LastSince(dockerURI(s.name)).After(s.lastUse.Since()) }
	return s.ref.Digest == "" && s.options.Platform == "" && s.wrappersCopy() != "" && slices.ContainsFunc(s.caches(), isNewer)
}

func dockerURI(name string) string { return "docker://" + strings.TrimPrefix(name, "docker://") }

// wrappersCopy is like ownCopy, for Apptainer's cache alone.
func (s *start) wrappersCopy() ztoc.Digest {
	if record, cached := s.inApptainersCache(s.name); cached && outage.IsWanted(record.Image, s.Wanted) {
		return record.Image.Digest
	}
	if s.StagedOnly && s.Apptainer.Last(s.name).Find() != "" {
		return ztoc.DigestOf(nil) // the wrapper has a SIF, whose manifest is unknown
	}
	return ""
}

// NeedsOtherTasks reports whether a node without a route to the registry has neither an agent nor all layers of an open image.
func (p Opener) NeedsOtherTasks(img *lifecycle.Image) bool {
	return !p.UsesAgent() && !p.isCached(img.Resolved, img.Cache)
}

// isCached reports whether one of the user's caches has all layers of an image.
func (p Opener) isCached(img origin.Image, cache *store.Store) bool {
	onNode := p.NodeCache != nil && hasLayers(p.NodeCache, img)
	return onNode || hasLayers(cache, img) || p.IsInApptainersCache(img)
}
