package indexer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// Confirm caches peers' indexes for later jobs if a second node has built each of them too. It keeps all or none,
// because a later mount can reuse this one's metadata file only with the same indexes. All layers must be complete.
//
// An error means that the job's mount uses a wrong index. Its builder has then been quarantined.
func (s *Set) Confirm(ctx context.Context, img origin.Image) error {
	if s.x.Trust != TrustTwo {
		return nil
	}
	all, confirmed := true, map[int][]byte{}
	for _, mine := range []bool{true, false} { // first those that other nodes wait for
		for i, l := range img.Layers {
			n := s.plan.Number(l.Digest)
			if n < 0 || s.used[n].Ref.Digest == "" || s.used[n].Builder == s.x.Node.Name ||
				mine != slices.Contains(s.plan.Indexers(n, builders), s.plan.Me) {
				continue
			}
			packed, err := s.check(ctx, n, l, img.DiffIDs[i])
			if err != nil {
				return s.quarantine(s.used[n].Builder, l.Digest, err)
			}
			confirmed[i], all = packed, all && packed != nil
		}
	}
	if !all || len(confirmed) == 0 {
		return nil
	}
	for i, packed := range confirmed { // the job's own copies stay, because its mount uses them
		if err := s.x.store.Put(img.Layers[i], layerindex.Trusted, packed); err != nil {
			s.log.Debug("cannot cache a layer index", "layer", img.Layers[i].Digest, "cause", err)
		}
	}
	s.confirmed = &img
	return nil
}

// Promote hands what the job's mount derived from confirmed indexes on to later jobs. The job must have finished.
func (s *Set) Promote() {
	if s.confirmed != nil {
		image.Believe(s.x.Cache.Store, *s.confirmed, s.plan.Job)
	}
}

// check returns the index of layer n if it is valid, an error if it is wrong, and neither if that cannot be decided.
func (s *Set) check(ctx context.Context, n int, l origin.Descriptor, diffID ztoc.Digest) ([]byte, error) {
	used := s.used[n]
	second, err := s.secondBuild(ctx, n, l)
	s.second[n].set(second, false, err)
	if err != nil {
		s.log.Info("layer index is unconfirmed and valid for this job only", "layer", l.Digest, "builder", used.Builder, "cause", err)
		return nil, nil
	}
	s.mu.Lock()
	h := s.shared[used.Ref] // the cache may hold another job's index for this layer by now
	s.mu.Unlock()
	packed, err := h.Bytes(h.Whole())
	if err != nil || ztoc.DigestOf(packed) != used.Ref.Digest {
		return nil, nil
	}
	if second.Ref == used.Ref {
		return packed, nil
	}

	// The nodes may just use different span sizes, so compare with the layer itself.
	z, err := ztoc.Unpack(packed)
	if err == nil {
		err = z.Verify(ctx, readerAt{s.session.Blobs[n]}, diffID)
	}
	switch {
	case err == nil:
		return packed, nil
	case ctx.Err() == nil && (errors.Is(err, ztoc.ErrMismatch) || errors.Is(err, ztoc.ErrInvalid) || errors.Is(err, ztoc.ErrIndex)):
		return nil, err
	}
	return nil, nil
}

// secondBuild returns another node's signed digest for the index of layer n.
func (s *Set) secondBuild(ctx context.Context, n int, l origin.Descriptor) (a peer.ZtocAnswer, err error) {
	first, err := s.used[n].Builder, peer.ErrNotHere
	candidates := s.plan.Indexers(n, builders)
	for _, builder := range candidates {
		if s.plan.Nodes[builder].Name == first {
			continue
		}
		if builder == s.plan.Me {
			return s.rebuild(ctx, n, l)
		}
		err = s.askRelays(ctx, n, builder, confirmGrace, func(ctx context.Context, i int) (err error) {
			if a, err = s.ask(ctx, i, l.Digest, first); err != nil || a.Builder == first {
				return cmp.Or(err, peer.ErrNotHere)
			}
			return s.checkSignature(l.Digest, a)
		})
		if err == nil || ctx.Err() != nil {
			break
		}
	}
	// Later jobs rely on this node if the job's nodes may have left, or if all but the first builder are slow.
	isNeeded := s.plan.IsOutside() || len(candidates) < builders
	if err != nil && ctx.Err() == nil && isNeeded {
		return s.rebuild(ctx, n, l)
	}
	return a, err
}

// rebuild is this node's second build of layer n. Nobody is waiting for it, so one core is enough.
func (s *Set) rebuild(ctx context.Context, n int, l origin.Descriptor) (peer.ZtocAnswer, error) {
	release, err := s.x.Reserve(ctx, 1)
	if err != nil {
		return peer.ZtocAnswer{}, err
	}
	defer release()
	z, err := s.x.builder(1).Index(ctx, l, arriving(ctx, s.session.Blobs[n]))
	if err != nil {
		return peer.ZtocAnswer{}, err
	}
	a, _, err := s.x.publish(z)
	return a, err
}

func (s *Set) quarantine(builder string, layer ztoc.Digest, cause error) error {
	node, job := s.x.Node, s.plan.Spec.Job
	node.Health.Mark(builder, cluster.Quarantined)
	node.Log.Audit("quarantine", "of", builder, "job", job, "layer", layer, "cause", cause.Error())
	node.Log.BadIndexes.Inc()
	if err := s.x.store.Delete(layer, s.scope); err != nil {
		s.log.Error("cannot remove a wrong layer index", "layer", layer, "cause", err)
	}
	return fmt.Errorf("%w: node %s built a wrong index of layer %s, which this job's mount uses: %v; stage the image again",
		ztoc.ErrMismatch, builder, layer, cause)
}

// readerAt adapts a complete blob to io.ReaderAt.
type readerAt struct{ h *blob.Handle }

func (r readerAt) ReadAt(p []byte, off int64) (int, error) {
	if off < 0 || off+int64(len(p)) > r.h.Ref.Size {
		return 0, io.ErrUnexpectedEOF
	}
	if err := r.h.ReadAt(p, off); err != nil {
		return 0, err
	}
	return len(p), nil
}

// Push attaches the indexes to an image that came without, for other clusters and SOCI. Only the job's first resolver
// does so, with the user's credentials.
func (s *Set) Push(ctx context.Context) {
	if s.plan.Resolvers[0] != s.x.Node.Name || s.plan.LargestUnindexed() < 0 {
		return
	}
	attrs := []any{"job", s.plan.Spec.Job, "image", s.plan.Spec.Image, "uid", s.session.Request().UID}
	if index, err := s.push(ctx); err != nil {
		s.x.Node.Log.Audit("index-not-pushed", append(attrs, "cause", err.Error())...)
	} else {
		s.x.Node.Log.Audit("index-pushed", append(attrs, "index", index.Digest)...)
	}
}

func (s *Set) push(ctx context.Context) (_ *image.Index, err error) {
	o := s.x.Image // names no job, so unconfirmed indexes are rebuilt here
	o.Platform = s.session.Request().Platform
	if o.Repo, err = s.session.Repository(); err != nil {
		return nil, err
	}
	im, err := image.Open(ctx, o)
	if err != nil {
		return nil, err
	}
	defer im.Close()
	index, err := im.MakeIndex(ctx, image.IndexOptions{})
	if err != nil {
		return nil, err
	}
	return index, index.Push(ctx, o.Repo)
}
