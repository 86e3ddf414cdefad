package resolve

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/swarm/authz"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/outage"
	"github.com/muster-hpc/muster/ztoc"
)

// checkRegistry fails a lease at once if its caller has a copy of the image, this node knows no usable version, and the registry is unavailable.
// So it does for a pull if the last attempt has failed too, because the user may have a proxy that the agent lacks, and for a
// caller that has just found a new version.
func (r *Resolver) checkRegistry(ctx context.Context, q Request, repo origin.Repository) error {
	ref := repo.Reference()
	needsRegistry := func() bool { return q.Wanted != "" || r.lastCached(q) == "" } // reads a manifest
	hasOnlyCopy := r.hasOtherCopy(q) && needsRegistry() && !r.hasOwnCopysVersion(q, ref)
	failedBefore := q.ForCopy && q.Delegation == "" && r.unreachable.Has(ref.Registry)
	isCallerFaster := q.Waited > 0 && q.Waited < quickLookup && r.hasUnwantedVersion(q, ref)
	if !hasOnlyCopy && !failedBefore && !isCallerFaster {
		return nil
	}
	return q.probe(ctx, func(ctx context.Context) error {
		_, err := repo.Digest(ctx, cmp.Or(string(ref.Digest), ref.Tag))
		return err
	})
}

// quickLookup is the time within which a caller's own lookup shows that the registry is not merely slow.
const quickLookup = time.Second

// hasUnwantedVersion reports whether the caller has resolved the tag to another version than this node gave it last.
func (r *Resolver) hasUnwantedVersion(q Request, ref origin.Reference) bool {
	if q.Wanted == "" {
		return false
	}
	last, err := image.Cached(r.Image.Store, ref.WithDigest(r.lastUse(q).Digest()), q.Platform)
	return err == nil && !outage.IsWanted(last, q.Wanted)
}

// hasOtherCopy reports whether the caller can start a version that this node has not given it last.
func (r *Resolver) hasOtherCopy(q Request) bool {
	return q.OwnCopy != "" && q.OwnCopy != r.lastCached(q)
}

// lastCached returns the version that this node has given the user last, unless its manifest has left the cache.
func (r *Resolver) lastCached(q Request) ztoc.Digest {
	last := r.lastUse(q).Digest()
	if last == "" {
		return ""
	}
	ref, _ := origin.ParseReference(q.Image) // validated with the request
	if _, err := image.Cached(r.Image.Store, ref.WithDigest(last), q.Platform); err != nil {
		return ""
	}
	return last
}

// hasOwnCopysVersion reports whether this node can start the caller's version without the registry.
func (r *Resolver) hasOwnCopysVersion(q Request, ref origin.Reference) bool {
	img, err := image.Cached(r.Image.Store, ref, q.Platform)
	return err == nil && img.Digest == q.OwnCopy && len(r.missingLayers(img)) == 0 && r.usableOffline(q, img) && !q.ForCopy
}

// noteReachability remembers for an hour that a registry could not be reached, or forgets that.
func (r *Resolver) noteReachability(registry string, err error) {
	var ttl time.Duration
	if errors.Is(err, origin.ErrUnreachable) {
		ttl = time.Hour
	}
	r.unreachable.Put(registry, true, ttl)
}

// checkLayers fails a lease that forbids a download, or whose caller has a copy of the image while the agents cannot get its layers.
func (r *Resolver) checkLayers(ctx context.Context, q Request, repo origin.Repository, img origin.Image) error {
	if q.Condition.CachedOnly && len(r.missingLayers(img)) > 0 {
		return control.Decline(img.Digest)
	}
	if q.OwnCopy != img.Digest {
		return nil
	}
	missing := r.missingLayers(img)
	holders := r.Node.Holders(ctx, missing...)
	i := slices.IndexFunc(missing, func(d ztoc.Digest) bool { return len(holders[d]) == 0 })
	if i < 0 {
		return nil
	}
	return q.probe(ctx, func(ctx context.Context) error {
		_, err := authz.ReadSample(ctx, repo, missing[i], ztoc.Range{End: 1})
		return err
	})
}

// probe makes a request with a short timeout. It returns an error only if the registry is unavailable.
func (q Request) probe(ctx context.Context, request func(context.Context) error) error {
	ctx, cancel := origin.FailFast(ctx)
	defer cancel()
	if err := request(ctx); origin.Unavailable(err) {
		return q.leaveToCaller(err)
	}
	return nil
}

// leaveToCaller keeps a job's other resolvers from trying in turn, because its commands go on without the agents.
func (q Request) leaveToCaller(err error) error {
	if q.Leased {
		return finalError{err}
	}
	return err
}

func (r *Resolver) missingLayers(img origin.Image) (missing []ztoc.Digest) {
	for _, l := range img.Layers {
		if r.Catalog.Cache.Present(l.Ref()) < l.Size {
			missing = append(missing, l.Digest)
		}
	}
	return missing
}

// IsCached reports whether this node has cached all layers of the requested image. It checks the image's last known version, and does not
// contact the registry.
func (r *Resolver) IsCached(q Request) bool {
	ref, _ := origin.ParseReference(q.Image) // q.Image was checked when the request was validated
	isComplete := func(ref origin.Reference) bool {
		img, err := image.Cached(r.Image.Store, ref, q.Platform)
		return err == nil && len(r.missingLayers(img)) == 0
	}
	// Also look the image up by its last known digest, because only the node that resolved a tag caches the image under that tag.
	last := r.lastUse(q).Digest()
	return isComplete(ref) || last != "" && isComplete(ref.WithDigest(last))
}
