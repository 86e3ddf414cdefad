package transfer

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"

	"github.com/muster-hpc/muster/agent/internal/authz"
	"github.com/muster-hpc/muster/agent/internal/blob"
	"github.com/muster-hpc/muster/agent/internal/telemetry"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// maxProxied bounds the bytes that a peer can make this node fetch with one request.
const maxProxied = 4 << 20

// Open implements peer.Source. It serves any cached blob that the peer is authorized for. Missing pieces are promised
// only within a shared plan, to a node that comes later in the piece's tree, so waits cannot form a cycle.
func (v *Service) Open(ctx context.Context, from peer.Asker, d ztoc.Digest) (peer.Blob, error) {
	s, _ := v.find(from.Plan)
	if s == nil && from.Priority == ztoc.Prefetch {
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

func (v *Service) open(ctx context.Context, from peer.Asker, s *Session, d ztoc.Digest) (_ peer.Blob, err error) {
	b := &upload{log: v.Node.Log, s: s, n: -1, prefetch: from.Priority == ztoc.Prefetch}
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
	} else if ref, ok := v.Cache.Find(d); ok {
		b.Handle, _ = v.Cache.Open(ref)
	}
	if b.Handle == nil {
		return nil, peer.ErrNotHere
	}
	err = v.Authz.MayServe(ctx, from, access, b.Ref)
	if err == nil && s == nil && from.Plan != "" && b.prefetch && !b.Complete() {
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
	log      *telemetry.Log
	s        *Session // nil without a shared plan
	n, to    int      // blob and peer in the plan; n is -1 for other blobs
	prefetch bool

	fetching atomic.Bool
	stop     func() // cancels Bring and waits for it; nil unless it was called
}

func (b *upload) Promised(r ztoc.Range) bool {
	if b.fetching.Load() {
		return true
	}
	if !b.prefetch || b.n < 0 || !b.s.forwards() {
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
	s := b.s
	if s == nil || !s.mayProxy(b.n, r) || b.Have(r) {
		return
	}

	// Two nodes without a registry would ask each other, so only the tree's root still tries.
	if s.registry.down.Load() && s.Plan.Root(s.Plan.TreeAt(b.n, r.Start)) != s.Plan.Me {
		return
	}
	ctx, cancel := context.WithCancel(s.ctx)
	done := make(chan struct{})
	b.stop = func() { cancel(); <-done }
	b.fetching.Store(true)
	go func() {
		defer close(done)
		_ = s.chain.Ensure(ctx, b.Ref, r, ztoc.Demand) // the peer sees what is missing
		b.fetching.Store(false)
		b.Notify(r)
	}()
}

func (b *upload) ReadAt(p []byte, off int64) error {
	if err := b.Handle.ReadAt(p, off); err != nil {
		return err
	}
	if b.s != nil {
		b.s.Progress.Sent.Add(int64(len(p)))
	}
	b.log.SentBytes.Add(float64(len(p)))
	return nil
}

func (b *upload) Close() error {
	if b.stop != nil {
		b.stop()
	}
	return b.Handle.Close()
}
