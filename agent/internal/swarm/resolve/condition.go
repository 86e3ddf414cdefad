package resolve

import (
	"context"
	"slices"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/swarm/authz"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/ztoc"
)

// CallerCanStart reports whether the holder of a lease has the image, and needs no registry to know that it is the right version.
func (q Request) CallerCanStart() bool {
	return q.OwnCopy != "" && (q.Wanted != "" || !q.resolvesTag())
}

// checkRegistry fails a lease at once if its caller can start the image, this node cannot, and the registry is unavailable.
func (r *Resolver) checkRegistry(ctx context.Context, q Request, repo origin.Repository) error {
	if !q.CallerCanStart() || r.startsWithoutRegistry(q) {
		return nil
	}
	return q.probe(ctx, func(ctx context.Context) error {
		_, err := repo.Digest(ctx, string(q.OwnCopy))
		return err
	})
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

// IsCached reports whether this node has cached all layers of the requested image's newest known version. It does not contact the registry.
func (r *Resolver) IsCached(q Request) bool {
	img, err := image.CachedVersion(r.Image.Store, q.ref(), r.newest(q).Digest, q.Platform)
	return err == nil && len(r.missingLayers(img)) == 0
}
