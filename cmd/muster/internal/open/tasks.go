package open

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/open/jobswarm"
	"github.com/muster-hpc/muster/internal/outage"
)

// withTasks opens an image together with a launch's other nodes. A node that does not need them opens it directly, and
// joins in the background so that they do not wait for it.
func (p Opener) withTasks(
	ctx context.Context, j jobswarm.Options, ref origin.Reference, last lastJoin, q control.StageRequest, o image.Options,
) (*image.Image, func(), error) {
	if p.StagedOnly {
		// No process stays to join in the background, which would clear the record. So it holds only for this job.
		last.aloneKey = store.Key(fmt.Sprintln(last.aloneKey, j.Launch.Job, j.Launch.Nodes))
		if o.Store.Has(store.KindRef, last.aloneKey) {
			return nil, nil, jobswarm.ErrNoPeers
		}
	}
	cached, suffices := last.cached(ref, o)
	j.Cached = cached.Layers
	join := func(ctx context.Context, o image.Options) (*image.Image, func(), error) {
		img, leave, err := jobswarm.Join(ctx, j, q, o)
		last.record(err)
		return img, leave, err
	}
	if !suffices || p.StagedOnly {
		return join(ctx, o)
	}

	var shared *image.Image
	var leave func()
	var joinErr error
	joining, cancel := context.WithCancel(context.WithoutCancel(ctx))
	joined, quiet := make(chan struct{}), o
	quiet.Progress = nil
	go func() {
		defer close(joined)
		shared, leave, joinErr = join(joining, quiet)
	}()
	img, err := p.openCached(ctx, ref, cached, o)
	if err != nil {
		defer context.AfterFunc(ctx, cancel)()
		<-joined
		return shared, leave, joinErr
	}
	return img, func() {
		cancel()
		<-joined
		if joinErr == nil {
			_ = shared.Close()
			leave()
		}
	}, nil
}

// openCached opens an image directly, unless its tag may have moved: the other nodes would then run another version.
func (p Opener) openCached(ctx context.Context, ref origin.Reference, cached origin.Image, o image.Options) (*image.Image, error) {
	if ref.IsLocal() || ref.Digest != "" {
		return p.direct(ctx, ref.String(), ref, o)
	}
	repo, err := p.repository(ref)
	if err != nil {
		return nil, err
	}
	// Use the cached version only if the registry confirms that it is current. Otherwise return an error, so that the caller waits for the
	// job's other nodes and uses the same version as they do.
	current, err := outage.IsCurrent(ctx, repo, cached, o.Platform, outage.MayUseLast)
	if !current {
		return nil, errors.Join(errors.New("the cached image may be outdated"), err)
	}
	o.Repo, o.Alone = repo, true
	return image.OpenResolved(ctx, cached, repo, o)
}

// lastJoin is the cache's record of this node's last attempt to share an image. Losing it only costs a wait.
type lastJoin struct {
	cache    *store.Store
	aloneKey string
}

// lastJoinOf returns the record of whether this node found peers the last time that it opened the image. There is one record for a launch's
// first container and another for later containers, because a script may run its first container on all nodes and the rest on one node.
func lastJoinOf(cache *store.Store, image string, isLaterStart bool) lastJoin {
	if isLaterStart {
		image += " again"
	}
	return lastJoin{cache, store.Key("no peers " + image)}
}

func (l lastJoin) record(err error) {
	if err == nil {
		_ = l.cache.Delete(store.KindRef, l.aloneKey)
	} else if errors.Is(err, jobswarm.ErrNoPeers) {
		_ = l.cache.PutBytes(store.KindRef, l.aloneKey, []byte("alone"))
	}
}

// cached returns the cached version of an image, and whether waiting for peers is useless: all its layers are here, or the
// last wait found nobody. Layers do not count for a local image, which every node would have to list again.
func (l lastJoin) cached(ref origin.Reference, o image.Options) (_ origin.Image, suffices bool) {
	alone := l.cache.Has(store.KindRef, l.aloneKey)
	if ref.IsLocal() {
		return origin.Image{}, alone
	}
	img, err := cachedVersion(ref, o)
	return img, err == nil && (alone || hasLayers(l.cache, img))
}

// cachedVersion returns the version of an image that this node last ran, or else the one that it last resolved.
func cachedVersion(ref origin.Reference, o image.Options) (origin.Image, error) {
	pinned := ref
	if o.LastDigest != "" {
		pinned = ref.WithDigest(o.LastDigest)
	}
	img, err := image.Cached(o.Store, pinned, o.Platform)
	img.Ref = ref
	return img, err
}

// hasLayers reports whether the cache has all layers of img. It is false for an image without layers, such as the zero value.
func hasLayers(cache *store.Store, img origin.Image) bool {
	incomplete := func(layer origin.Descriptor) bool { return cache.Present(layer.Ref()) < layer.Size }
	return len(img.Layers) > 0 && !slices.ContainsFunc(img.Layers, incomplete)
}
