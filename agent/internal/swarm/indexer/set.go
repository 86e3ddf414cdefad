package indexer

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/internal/swarm/ranges"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/internal/swarm/transfer"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/panics"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// builders is how many nodes are asked for an index before this node builds it.
const builders = 2

// outsideShare is the part of the workers that a seed uses for a job that it is not in: one in so many.
const outsideShare = 4

// A Set holds the layer indexes of one job. Layers are numbered as in the plan.
type Set struct {
	x            *Indexer
	session      *transfer.Session
	reader       *ranges.Client
	plan         *resolve.Plan
	scope        layerindex.Scope // of indexes that are valid for this job only
	log          *slog.Logger
	finished     <-chan struct{}
	used, second []*result      // for each layer, the index in use and the index that a second node built
	attempts     []atomic.Int32 // for each layer, how this node is obtaining the index
	confirmed    *origin.Image  // set by Confirm if it cached the indexes for later jobs

	mu     sync.Mutex
	shared map[ztoc.BlobRef]*blob.Handle // packed indexes that peers can read; nil after Close
}

// A result describes an index once done is closed. An empty Builder means that it was already cached, and an empty Ref
// with a Builder that the layer has no seek points, so each node derives a blob of its own.
type result struct {
	peer.ZtocAnswer
	err   error
	built bool // here, which verified the layer's digest
	once  sync.Once
	done  chan struct{}
}

func (r *result) set(a peer.ZtocAnswer, built bool, err error) {
	r.once.Do(func() {
		r.ZtocAnswer, r.built, r.err = a, built, err
		close(r.done)
	})
}

// NewSet returns the Set of a session. finished is closed when the job will obtain no more indexes.
func (x *Indexer) NewSet(session *transfer.Session, finished <-chan struct{}) *Set {
	s := &Set{
		x: x, session: session, plan: session.Plan, log: x.Node.Log.With("job", session.Plan.Spec.Job),
		scope: layerindex.Job(session.Plan.Job), finished: finished, shared: map[ztoc.BlobRef]*blob.Handle{},
	}
	s.reader = &ranges.Client{Node: x.Node, Hello: session.Hello, Health: x.Node.Health.Scope(), Progress: session.Progress}
	s.attempts = make([]atomic.Int32, len(session.Blobs))
	for range session.Blobs {
		s.used = append(s.used, &result{done: make(chan struct{})})
		s.second = append(s.second, &result{done: make(chan struct{})})
	}
	x.sets.Store(session, s)
	return s
}

// Close stops serving the indexes.
func (s *Set) Close() {
	s.x.sets.Delete(s.session)
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, h := range s.shared {
		_ = h.Close()
	}
	s.shared = nil
}

// Ensure returns when every layer has an index in the cache or, if it cannot have one, is complete.
func (s *Set) Ensure(ctx context.Context, img origin.Image) error {
	for _, l := range img.Layers {
		if s.plan.Number(l.Digest) < 0 {
			return fmt.Errorf("layer %s is not in the plan: %w", l.Digest, ztoc.ErrMismatch)
		}
	}
	g, ctx := panics.WithContext(ctx)
	for _, l := range img.Layers {
		n := s.plan.Number(l.Digest)
		if _, ok := s.x.store.Stat(l, layerindex.Trusted); ok {
			s.used[n].set(peer.ZtocAnswer{}, false, nil)
		} else if _, ok := s.x.store.Stat(l, s.scope); ok {
			s.used[n].set(peer.ZtocAnswer{}, false, peer.ErrNotHere) // from before a restart: usable, but not relayed
		} else {
			g.Go(func() error { return s.obtain(ctx, n, l) })
		}
	}
	return g.Wait()
}

// AdoptDonors caches the indexes of the plan's donors, for the job and under their digests.
func (s *Set) AdoptDonors(ctx context.Context) error {
	for _, n := range s.plan.Donors {
		d := s.plan.Spec.Blobs[n].Ztoc
		if err := s.adopt(s.plan.Descriptor(n), d, s.scope, func() ([]byte, error) { return s.session.Metadata(ctx, s.plan.Number(d)) }); err != nil {
			return err
		}
	}
	return nil
}

func (s *Set) obtain(ctx context.Context, n int, l origin.Descriptor) error {
	if s.x.Trust == TrustSelf {
		return s.build(ctx, n, l)
	}
	if d := s.plan.Spec.Blobs[n].Ztoc; d != "" {
		return s.adopt(l, d, s.scope, func() ([]byte, error) { return s.session.Metadata(ctx, s.plan.Number(d)) })
	}
	for i, builder := range s.plan.Indexers(n, builders) {
		if builder == s.plan.Me {
			break
		}
		s.attempts[n].Store(int32(i + 1))
		err := s.askRelays(ctx, n, builder, buildGrace, func(ctx context.Context, i int) error { return s.fetch(ctx, i, n, l) })
		if err == nil && s.used[n].Ref.Digest == "" {
			return s.derive(ctx, n, l)
		}
		if err == nil || ctx.Err() != nil {
			return err
		}
		s.log.Warn("failing over to the next indexer", "layer", l.Digest, "host", s.plan.Nodes[builder].Name, "cause", err)
	}
	return s.build(ctx, n, l)
}

// cores divides the workers among the layers that this node indexes, by size.
func (s *Set) cores(n int) int {
	blobs, total := s.plan.Spec.Blobs, int64(0)
	for _, k := range s.plan.Layers {
		if k == n || s.x.Trust == TrustSelf || blobs[k].Ztoc == "" && s.plan.Indexer(k) == s.plan.Me {
			total += blobs[k].Size
		}
	}
	workers := Workers()
	if s.plan.IsOutside() { // the node's cores are not the job's
		workers = max(1, workers/outsideShare)
	}
	return layerindex.Cores(blobs[n].Size, total, workers)
}

// build indexes layer n on this node.
func (s *Set) build(ctx context.Context, n int, l origin.Descriptor) (err error) {
	defer func() { s.used[n].set(peer.ZtocAnswer{}, false, err) }() // unless already set
	s.x.advance()
	s.attempts[n].Store(building)
	began := time.Now()
	z, err := s.buildArriving(ctx, n, l)
	switch {
	case errors.Is(err, ztoc.ErrNoRestart):
		s.used[n].set(peer.ZtocAnswer{Builder: s.x.Node.Name}, false, nil)
		return s.derive(ctx, n, l)
	case err != nil && ctx.Err() != nil:
		return context.Cause(ctx)
	case err != nil:
		return fmt.Errorf("layer %s: %w", l.Digest, err)
	}
	a, packed, err := s.x.publish(z)
	if err != nil {
		return err
	}
	if err := s.share(n, a.Ref, func() []byte { return packed }); err != nil {
		return err
	}
	if err := s.x.store.Put(l, layerindex.Trusted, packed); err != nil {
		return err
	}
	s.used[n].set(a, true, nil)
	s.session.Progress.Event("index", time.Since(began))
	s.x.Node.Log.Indexed.Inc()
	return nil
}

// buildArriving runs the builder on layer n, and repairs corrupt data. It derives no blob: other nodes are waiting to
// learn that they must do so themselves.
func (s *Set) buildArriving(ctx context.Context, n int, l origin.Descriptor) (*ztoc.Ztoc, error) {
	release, err := s.x.Reserve(ctx, 1)
	if err != nil {
		return nil, err
	}
	defer release()
	src := arriving(ctx, s.session.Blobs[n])
	src.Repair = func(ctx context.Context, try int, cause error) error {
		if try > transfer.MaxRepairs {
			return cause
		}
		return s.session.Repair(ctx, n)
	}
	return s.x.builder(s.cores(n)).Index(ctx, l, src)
}

// IsRestored reports whether the index of layer n is the job's from before a restart. Who has made it is then unknown.
func (s *Set) IsRestored(n int) bool {
	r := s.used[n]
	return await.Closed(r.done) && errors.Is(r.err, peer.ErrNotHere)
}

// IsDerived reports whether layer n is known to have no seek points.
func (s *Set) IsDerived(n int) bool {
	r := s.used[n]
	return await.Closed(r.done) && r.err == nil && r.Builder != "" && r.Ref.Digest == ""
}

// derive waits for a layer without seek points, and meanwhile makes the seekable blob that a mount needs. If that fails,
// for example on corrupt data that has yet to be repaired, the mount makes it.
func (s *Set) derive(ctx context.Context, n int, l origin.Descriptor) error {
	h := s.session.Blobs[n]
	if !s.session.Request().NoMount {
		release, err := s.x.Reserve(ctx, 1)
		if err != nil {
			return err
		}
		err = s.x.builder(s.cores(n)).Prepare(l, h.Reader(ctx))
		release()
		if err != nil && ctx.Err() == nil {
			s.log.Info("cannot derive a seekable blob during the download", "layer", l.Digest, "cause", err)
		}
	}
	return h.Wait(ctx, h.Whole())
}

// adopt caches another node's index. get is not called if an earlier job left an index with this digest.
func (s *Set) adopt(l origin.Descriptor, index ztoc.Digest, scope layerindex.Scope, get func() ([]byte, error)) error {
	if s.x.store.Promote(l.Digest, layerindex.Content(index), scope) {
		return nil
	}
	packed, err := get()
	if err != nil {
		return err
	}
	if err := s.x.store.Put(l, scope, packed); err != nil {
		return err
	}
	s.x.store.Promote(l.Digest, scope, layerindex.Content(index))
	return nil
}

// share makes the index of layer n available to peers as a blob, until Close.
func (s *Set) share(n int, index ztoc.BlobRef, content func() []byte) (err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.shared == nil {
		return peer.ErrNotHere
	}
	h := s.shared[index]
	if h == nil {
		if h, err = s.x.Cache.Open(index); err != nil {
			return err
		}
		s.shared[index] = h
	}
	if !h.Complete() {
		err = peer.ErrNotHere
		if packed := content(); packed != nil {
			err = h.WriteAt(packed, 0)
		}
	}
	if err == nil {
		s.session.Access.Attach(index.Digest, n)
	}
	return err
}
