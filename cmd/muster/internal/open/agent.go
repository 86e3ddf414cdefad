package open

import (
	"context"
	"crypto/rand"
	"io"
	"log/slog"
	"os"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/config/registries"
	"github.com/muster-hpc/muster/ztoc"
)

// This file leases images from the node's agent. The user and the agent have separate caches, so the code avoids downloading an image
// into one cache when the image is already in the other.

// UsesAgent reports whether Open would fetch registry images through the node's agent.
func (p Opener) UsesAgent() bool { return p.Config.Run.Share && p.Config.Index.Use && p.hasAgent() }

func (p Opener) hasAgent() bool {
	_, err := os.Stat(p.Config.Agent.Socket)
	return err == nil
}

func (p Opener) lease(ctx context.Context, q control.StageRequest, o image.Options) (*image.Image, func(), error) {
	if len(q.Hosts) == 0 {
		// Force the agent to resolve the tag again. If q.Job and q.Revision matched an existing lease, the agent would reuse that lease's
		// image, which may be outdated.
		q.Revision = rand.Text()
	}
	fallback := func(img origin.Image) (fetch.Origin, error) { return p.repository(img.Ref) }
	img, lease, err := agent.OpenLeased(ctx, agent.LeaseOptions{Socket: p.Config.Agent.Socket, Direct: fallback}, q, o)
	if err != nil {
		return nil, nil, err
	}
	return img, lease.Close, nil
}

// leaseUnlessCached is like lease, but fails if the agent would have to download an image that is already in the user's caches. The caller
// then opens the image as it would without an agent.
func (p Opener) leaseUnlessCached(ctx context.Context, ref origin.Reference, q control.StageRequest, o image.Options) (*image.Image, func(), error) {
	// Always use the agent in three cases. A local image needs no download. StagedOnly forbids opening the image directly. And if the
	// user's cache is in memory, opening directly might copy the whole image there, which counts against the job's memory limit.
	if ref.IsLocal() || p.StagedOnly || o.Store.FS().Memory {
		return p.lease(ctx, q, o)
	}
	conditional := q
	conditional.Condition = p.conditionFor(ref, o)
	img, leave, err := p.lease(ctx, conditional, o)
	manifest, declined := control.Declined(err)
	if !declined || manifest == o.LastDigest || p.reachesRegistry(ctx, ref, manifest) {
		return img, leave, err
	}
	return p.lease(ctx, q, o)
}

// conditionFor returns a condition that lets the agent decline the lease if the user has already cached the image. The condition lists the
// cached blobs that may be layers of ref. It includes every blob in Apptainer's cache, because that cache does not record which image a
// blob belongs to.
func (p Opener) conditionFor(ref origin.Reference, o image.Options) (c control.LeaseCondition) {
	cached, err := cachedVersion(ref, o)
	if err == nil && hasLayers(o.Store, cached) {
		for _, layer := range cached.Layers {
			c.AddBlob(layer.Digest)
		}
	}
	for _, cache := range p.caches() {
		for _, d := range cache.ListBlobs() {
			c.AddBlob(d)
		}
	}
	return c
}

// reachesRegistry reports whether this process can fetch a manifest without the agent. The registry may be reachable only through a proxy
// that is configured for the agent but not for the user.
func (p Opener) reachesRegistry(ctx context.Context, ref origin.Reference, manifest ztoc.Digest) bool {
	ctx, cancel := origin.FailFast(ctx)
	defer cancel()
	repo, err := p.source(ref)
	if err == nil {
		_, err = repo.Digest(ctx, string(manifest))
	}
	return err == nil
}

// copyFromAgent copies an image's layers into the user's cache, if the node's agent has cached every layer. It is used by commands that
// read a whole image directly, such as pull. Errors are only logged, because the command then downloads the missing data.
func (p Opener) copyFromAgent(ctx context.Context, ref origin.Reference, o image.Options) {
	if ref.IsLocal() || !p.UsesAgent() {
		return
	}
	if err := p.copyLayers(ctx, ref, o); err != nil {
		slog.Debug("not using the cache of the node's agent", "image", ref, "cause", err)
	}
}

func (p Opener) copyLayers(ctx context.Context, ref origin.Reference, o image.Options) error {
	secret, err := registries.Secret(ctx, p.Config, ref, origin.Docker())
	if err != nil {
		return err
	}
	q := control.StageRequest{
		Image: ref.String(), Platform: o.Platform, Secret: secret, Exact: true, Condition: control.LeaseCondition{CachedOnly: true},
	}
	room := o.Store.Room()
	options := image.Options{Store: o.Store, Platform: o.Platform, Patience: o.Patience, Log: debugOnly(o.Log)}
	img, leave, err := p.lease(ctx, q, options)
	if err != nil {
		return err
	}
	defer leave()
	defer img.Close()
	if p.IsInApptainersCache(img.Resolved) || p.NodeCache != nil && hasLayers(p.NodeCache, img.Resolved) {
		return nil
	}
	for i, l := range img.Resolved.Layers {
		room -= l.Size
		if room < 0 { // Copying this layer would evict the layers already copied.
			return store.ErrNoSpace
		}
		if o.Store.Present(l.Ref()) == l.Size {
			continue
		}
		if err := img.CopyLayer(ctx, io.Discard, i); err != nil {
			return err
		}
	}
	return nil
}
