package open

import (
	"cmp"
	"context"
	"errors"
	"os"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer"
	"github.com/muster-hpc/muster/cmd/muster/internal/lifecycle"
	"github.com/muster-hpc/muster/internal/outage"
	"github.com/muster-hpc/muster/ztoc"
)

// This file decides when a command uses a cached version of a tag, and which. Package outage has the rule.

// pullPolicy returns the policy of the command. As in Docker, an explicit pull always asks the registry.
func (p Opener) pullPolicy() control.Pull {
	if p.Pulls || p.Confirmed || p.Wanted != "" {
		return control.PullAlways
	}
	return p.Config.PullPolicy()
}

// openAlone opens an image without sharing.
func (s *start) openAlone(ctx context.Context) (*image.Image, error) {
	name, ref, o := s.name, s.ref, s.options
	if ref.IsLocal() {
		return s.direct(ctx, name, ref, o)
	}
	if policy := s.pullPolicy(); policy.PrefersCache() {
		_, err := image.CachedVersion(o.Store, ref, o.LastDigest, o.Platform)
		if err == nil {
			return s.openVersion(ctx, o.LastDigest, false)
		}
		if policy == control.PullNever {
			return nil, control.NeverPulled(name)
		}
	}
	o.Contact = outage.ContactOf(cmp.Or(s.NodeCache, o.Store), ref)
	o.Contact.HasFallback = func() bool { return s.ownCopy() != "" }
	img, err := s.direct(ctx, name, ref, o)
	if !origin.Unavailable(err) || s.Confirmed {
		return img, err
	}
	cached := s.ownCopy()
	switch {
	case cached == "":
	case outage.IsNoRoute(err) && !s.othersHaveRoute():
		o.Log.Warn(outage.Warning, "image", ref, "digest", cached)
		return s.openVersion(ctx, cached, true)
	case !s.Pulls:
		err = withRemedy(err, "to start the cached version, which may be outdated, use --pull=missing")
	}
	return nil, err
}

// openVersion opens a cached version of the image without asking the registry. isOutage is for Image.Offline.
func (s *start) openVersion(ctx context.Context, version ztoc.Digest, isOutage bool) (*image.Image, error) {
	o := s.options
	o.Version = version
	img, err := s.direct(ctx, s.name, s.ref, o)
	if err != nil {
		return nil, err
	}
	img.Offline = isOutage
	return img, nil
}

// othersHaveRoute reports whether the agent or the step's other nodes may know of a newer version than this node.
func (s *start) othersHaveRoute() bool { return HasRoute(s.agentErr) || HasRoute(s.tasksErr) }

// HasRoute reports whether an agent or another node has answered with an error, and the cause is not a missing route to the registry.
func HasRoute(err error) bool {
	if err != nil && strings.Contains(err.Error(), othersRoute) {
		return true
	}
	answer, ok := errors.AsType[*control.Error](err)
	return ok && answer.Code != control.CodeNoAgent && !outage.IsNoRoute(err)
}

// othersRoute is in the error of a start with StagedOnly if othersHaveRoute. Only an error's text reaches the wrapper.
const othersRoute = "the cached version is not used, because the agent or another node may have a route to the registry"

func (p Opener) tagOf(cache *store.Store, ref origin.Reference, platform string) outage.Tag {
	return outage.TagOf(cache, uint32(os.Geteuid()), ref, platform)
}

// learn records a version that the agent or another node has resolved after the time asked.
func (p Opener) learn(tag outage.Tag, manifest ztoc.Digest, asked time.Time) {
	if p.pullPolicy().PrefersCache() { // it may come from a cache
		asked = time.Time{}
	}
	tag.Learn(outage.Version{Digest: manifest, Confirmed: asked})
}

// newest returns the newest version of an image that this node or Apptainer's caches know. It copies the version's manifest from
// those caches into o.Store. If the wrapper has seen a newer version and has recorded no manifest, no version is known.
func (p Opener) newest(name string, ref origin.Reference, o image.Options) outage.Version {
	newest := p.tagOf(o.Store, ref, o.Platform).Version()
	if p.NodeCache != nil {
		newest = outage.Newest(newest, p.tagOf(p.NodeCache, ref, o.Platform).Version())
	}
	newest.Digest = cmp.Or(ref.Digest, newest.Digest)
	if ref.IsLocal() || !isOwnPlatform(o.Platform) {
		return newest
	}
	if p.NodeCache != nil {
		if img, err := image.CachedVersion(p.NodeCache, ref, newest.Digest, ""); err == nil {
			image.Keep(o.Store, img, "")
		}
	}
	for _, cache := range p.caches() {
		since := cache.LastSince(dockerURI(name))
		entry := cache.Last(dockerURI(name))
		if ref.Digest != "" && len(entry.Names) == 0 { // the wrapper may have fetched it by its tag
			entry = cache.Recorded(ref.Digest)
		}
		record, err := entry.Record()
		isSame := err == nil && record.Image.ResolvesFrom(newest.Digest, "")
		isNewer := ref.Digest == "" && since.After(newest.Confirmed)
		if isNewer {
			newest = outage.Version{Digest: record.Image.Digest, Confirmed: since}
		}
		isWanted := isSame || isNewer
		if isWanted && err == nil {
			record.Restore(o.Store, ref)
		}
	}
	return newest
}

// IsOutdated reports whether this node has resolved a tag after Apptainer's cache did, and to another version.
func (p Opener) IsOutdated(node *store.Store, cache apptainer.Cache, name string) bool {
	ref, err := parse(name)
	if err != nil || ref.Digest != "" {
		return false
	}
	known := p.tagOf(node, ref, "").Version()
	return known.Confirmed.After(cache.LastSince(name)) && !leadsTo(cache.Last(name), node, ref, known.Digest)
}

// spreadVersion passes on a version that this command has found to be new. The user's other nodes must then no longer start an
// older one from Apptainer's caches.
func (p Opener) spreadVersion(name string, ref origin.Reference, o image.Options, before outage.Version) {
	now := p.tagOf(o.Store, ref, o.Platform).Version()
	if now.Digest == before.Digest || now.Confirmed.IsZero() || ref.Digest != "" {
		return
	}
	if p.NodeCache != nil {
		p.tagOf(p.NodeCache, ref, o.Platform).Learn(now)
	}
	if !isOwnPlatform(o.Platform) || p.Wanted != "" { // the wrapper's lookup has updated its cache
		return
	}
	for _, cache := range p.caches() {
		if uri := dockerURI(name); !leadsTo(cache.Last(uri), o.Store, ref, now.Digest) {
			cache.Forget(uri)
		}
	}
}

// leadsTo reports whether an entry of Apptainer's cache is that of a version of ref.
func leadsTo(e apptainer.Entry, node *store.Store, ref origin.Reference, version ztoc.Digest) bool {
	if record, err := e.Record(); err == nil {
		return record.Image.ResolvesFrom(version, "")
	}
	img, _ := image.CachedVersion(node, ref, version, "") // without it, the index is unknown
	return e.IsOf(version) || e.IsOf(cmp.Or(img.IndexDigest, version))
}

// isOwnPlatform reports whether Apptainer's caches have images of a platform.
func isOwnPlatform(platform string) bool {
	return platform == "" || platform == origin.DefaultPlatform()
}

func dockerURI(name string) string { return "docker://" + strings.TrimPrefix(name, "docker://") }

// ownCopy returns the manifest digest of a registry image's newest known version, if the user's caches have all its layers.
// Otherwise it returns "".
func (s *start) ownCopy() ztoc.Digest {
	if s.ref.IsLocal() {
		return ""
	}
	o := s.options
	img, err := image.CachedVersion(o.Store, s.ref, s.newest(s.name, s.ref, o).Digest, o.Platform)
	if err == nil && s.isWanted(img, o.Platform) && s.isCached(img, o.Store) {
		return img.Digest
	}
	return ""
}

// isWanted reports whether an image is the one that the caller has already resolved its tag to, if it has.
func (p Opener) isWanted(img origin.Image, platform string) bool {
	return p.Wanted == "" || img.ResolvesFrom(p.Wanted, platform)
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
