package transfer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/muster-hpc/muster/agent/internal/swarm/authz"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/internal/panics"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// maxProxied bounds the bytes that a peer can make this node fetch with one request.
const maxProxied = 4 << 20

// smallBlob is the size up to which a blob is served outside the budget: mounts wait for indexes and small layers.
const smallBlob = 16 << 20

// Open implements peer.Source. It serves any cached blob that the peer is authorized for. Missing pieces are promised
// only to a node that comes later in the piece's tree or in the pull directory, so waits cannot form a cycle.
func (v *Service) Open(ctx context.Context, from peer.Asker, d ztoc.Digest) (peer.Blob, error) {
	s, _ := v.find(from.Plan)
	if s == nil && from.Priority == ztoc.Prefetch && !v.holds(d) {
		s = v.Await(ctx, from.Plan)
	}
	b, err := v.open(ctx, from, s, d)
	if s == nil && errors.Is(err, peer.ErrDenied) { // the job that authorizes it may be about to start here
		if s = v.Await(ctx, from.Plan); s != nil {
			return v.open(ctx, from, s, d)
		}
	}
	return b, err
}

// holds reports whether this node can serve a blob as a holder, without waiting for a plan that it may not be part of.
func (v *Service) holds(d ztoc.Digest) bool {
	ref, ok := v.Cache.Find(d)
	return ok && v.Serves("") && v.Cache.IsComplete(ref)
}

func (v *Service) open(ctx context.Context, from peer.Asker, s *Session, d ztoc.Digest) (_ peer.Blob, err error) {
	b := &upload{svc: v, plan: from.Plan, s: s, n: -1, prefetch: from.Priority == ztoc.Prefetch}
	var job string
	var access *authz.Job
	if s != nil {
		if b.to = s.Plan.Host(from.Name); b.to < 0 {
			return nil, fmt.Errorf("%w: %s is not a node of the job", peer.ErrDenied, from.Name)
		}
		b.n, job, access = s.Plan.Number(d), s.Request().Job, s.Access
	}
	if b.prefetch && !v.Serves(job) {
		return nil, peer.ErrBusy
	}
	if b.n >= 0 { // another image's manifest may state a different size
		b.Handle, _ = v.Cache.Open(s.Blobs[b.n].Ref)
	} else if leader, n := v.leader(from.Plan, d); leader != nil {
		if v.declines(from, leader.Blobs[n].Ref) {
			return nil, peer.ErrBusy
		}
		b.Handle, _ = v.Cache.Open(leader.Blobs[n].Ref)
		b.leader = leader
	} else if ref, ok := v.Cache.Find(d); ok {
		b.Handle, _ = v.Cache.Open(ref)
	}
	if b.Handle == nil {
		return nil, peer.ErrNotHere
	}
	err = v.Authz.MayServe(ctx, from, access, b.Ref)
	lacksPlan := s == nil && from.Plan != "" && !strings.HasPrefix(from.Plan, pullPrefix) // a pull that has ended serves what it has cached
	if err == nil && lacksPlan && b.prefetch && !b.Complete() {
		err = peer.ErrNotHere // makes the peer send its plan
	}
	if err != nil {
		_ = b.Close()
		return nil, err
	}
	return b, nil
}

// An upload is a blob that a peer reads. It implements peer.Blob.
type upload struct {
	*blob.Handle
	svc      *Service
	plan     string
	s        *Session // nil without a shared plan
	leader   *Session // set instead if the peer follows a pull
	n, to    int      // blob and peer in the plan; n is -1 for other blobs
	prefetch bool

	fetching atomic.Bool
	stop     func() // cancels Bring and waits for it; nil unless it was called
}

func (b *upload) Promised(r ztoc.Range) bool {
	if b.fetching.Load() {
		return true
	}
	if !b.prefetch || b.n < 0 || !b.s.seeding.forwards() {
		return false
	}
	if selected := b.s.selector.current(); (!selected.pending || selected.onDemand) && !selected.includes(b.n, r) {
		return false
	}
	p := b.s.Plan
	return !slices.ContainsFunc(p.PiecesIn(b.n, r), func(x planner.Piece) bool { return !p.Before(p.Tree(x), p.Me, b.to) })
}

func (s *Session) mayProxy(n int, r ztoc.Range) bool {
	return s.Plan.IsLayer(n) && r.Start >= 0 && !r.Empty() && r.End <= s.Blobs[n].Ref.Size && r.Len() <= maxProxied
}

// Bring fetches r on the peer's behalf, ahead of the plan.
func (b *upload) Bring(r ztoc.Range) {
	switch s := b.s; {
	case r.Empty() || !b.Whole().Contains(r) || b.Have(r):
	case b.leader != nil && r.Len() <= maxLed:
		priority := ztoc.Demand
		if b.prefetch {
			priority = ztoc.Prefetch
		}
		b.fetch(b.leader.ctx, r, func(ctx context.Context) error {
			return b.leader.fetchForFollower(ctx, b.leader.Plan.Number(b.Ref.Digest), r, priority)
		})
	case s == nil || b.prefetch || !s.mayProxy(b.n, r):
	case s.registry.down.Load() && s.Plan.Root(s.Plan.TreeAt(b.n, r.Start)) != s.Plan.Me:
		// Two nodes without a registry would ask each other, so only the tree's root still tries.
	default:
		b.fetch(s.ctx, r, func(ctx context.Context) error { return s.misses.fetchFor(ctx, b.to, b.n, r) })
	}
}

// fetch promises r while get runs.
func (b *upload) fetch(ctx context.Context, r ztoc.Range, get func(context.Context) error) {
	ctx, cancel := context.WithCancel(ctx)
	done := make(chan struct{})
	b.stop = func() { cancel(); <-done }
	b.fetching.Store(true)
	go func() {
		defer close(done)
		_ = panics.Catch(func() error { return get(ctx) }) // the peer sees what is missing
		b.fetching.Store(false)
		b.Notify(r)
	}()
}

func (b *upload) ReadAt(p []byte, off int64) error {
	s := b.s
	if s == nil {
		s, _ = b.svc.find(b.plan) // the job may have started here since
	}
	if s == nil && b.prefetch && isBudgeted(b.plan, b.Ref) { // within a job, the receivers set the pace
		b.svc.Budget.Wait(context.Background(), int64(len(p)), b.svc.Busy)
	}
	if err := b.Handle.ReadAt(p, off); err != nil {
		return err
	}
	if s = cmp.Or(s, b.leader); s != nil {
		s.Progress.Sent.Add(int64(len(p)))
	}
	b.svc.Node.Log.SentBytes.Add(float64(len(p)))
	return nil
}

func (b *upload) Close() error {
	if b.stop != nil {
		b.stop()
	}
	return b.Handle.Close()
}
