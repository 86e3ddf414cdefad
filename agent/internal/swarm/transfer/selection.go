package transfer

import (
	"context"
	"errors"
	"slices"
	"sync"

	"github.com/muster-hpc/muster/agent/internal/index/reuse"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/interval"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// A selection says which ranges of a plan's blobs this node downloads and promises to its children. It is immutable.
//
// Without donors that is everything. With them, a node first selects the metadata, which has the reuse plan, then the
// ranges with the image's files, and perhaps later the exact layers. The trees stay the same throughout. Nodes need not
// agree: a child fails over if it wants what its parent does not.
type selection struct {
	ranges   map[int][]ztoc.Range // by blob, sorted; a blob without an entry is wanted whole
	holders  map[int][]int        // by blob: nodes of the job that have it
	pending  bool                 // the layers have yet to be selected
	onDemand bool                 // and may never be, so children do not wait for them
	partial  bool                 // donors stand in for parts of the layers
	alone    bool                 // the other nodes do not want the same, so the trees are of no use
	replaced context.Context      // ends with the next selection
}

// within returns the selected parts of ranges of blob n.
func (s *selection) within(n int, list ...ztoc.Range) []ztoc.Range {
	if selected, limited := s.ranges[n]; limited {
		list, _ = interval.Split(list, selected)
	}
	return list
}

// includes reports whether all of r is selected.
func (s *selection) includes(n int, r ztoc.Range) bool {
	in := s.within(n, r)
	return len(in) == 1 && in[0] == r
}

// runs returns what this node fetches without a parent.
func (s *selection) runs(p *resolve.Plan) (list []planner.Run) {
	runs := p.Runs(p.Me)
	if s.ranges == nil {
		return runs
	}
	if s.alone {
		runs = nil
		for _, n := range p.Layers {
			for at, size := int64(0), p.Spec.Blobs[n].Size; at < size; at += planner.DefaultRun {
				runs = append(runs, planner.Run{Blob: n, Range: ztoc.Range{Start: at, End: min(at+planner.DefaultRun, size)}})
			}
		}
	}
	for _, run := range runs {
		for _, r := range s.within(run.Blob, run.Range) {
			first := p.PieceAt(run.Blob, r.Start)
			list = append(list, planner.Run{Blob: run.Blob, Range: r, First: first, Count: int(p.PieceAt(run.Blob, r.End-1)-first) + 1})
		}
	}
	return list
}

// cached reports whether all that is selected is in the cache.
func (s *selection) cached(blobs []*blob.Handle) bool {
	for n, h := range blobs {
		if slices.ContainsFunc(s.within(n, h.Whole()), func(r ztoc.Range) bool { return !h.Have(r) }) {
			return false
		}
	}
	return true
}

// wait blocks until all that is selected has been cached once.
func (s *selection) wait(ctx context.Context, blobs []*blob.Handle) error {
	for n, h := range blobs {
		for _, r := range s.within(n, h.Whole()) {
			if err := h.Wait(ctx, r); err != nil {
				return err
			}
		}
	}
	return nil
}

func (s *selection) awaitStartupSet(ctx context.Context, spec *planner.JobSpec, blobs []*blob.Handle) error {
	for n, b := range spec.Blobs {
		for _, r := range s.within(n, b.First...) {
			if err := blobs[n].Wait(ctx, r); err != nil {
				return err
			}
		}
	}
	return nil
}

// A selector holds a session's current selection.
type selector struct {
	blobs []*blob.Handle

	mu      sync.Mutex
	now     *selection
	replace context.CancelFunc // ends now.replaced
}

func newSelector(p *resolve.Plan, blobs []*blob.Handle, onDemand bool) *selector {
	s, first := &selector{blobs: blobs}, &selection{onDemand: onDemand}
	if len(p.Donors) > 0 || onDemand {
		first.pending, first.ranges = true, map[int][]ztoc.Range{}
		for _, n := range slices.Concat(p.Layers, p.Donors) {
			first.ranges[n] = nil
		}
	}
	first.replaced, s.replace = context.WithCancel(context.Background())
	s.now = first
	return s
}

func (s *selector) current() *selection {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.now
}

// set replaces the selection, unless it has the exact layers already.
func (s *selector) set(next *selection) {
	s.mu.Lock()
	if !s.now.pending && !s.now.partial && (next.partial || next.alone || !s.now.alone) {
		s.mu.Unlock()
		return
	}
	replace := s.replace
	next.replaced, s.replace = context.WithCancel(context.Background())
	s.now = next
	s.mu.Unlock()
	replace()
	for _, h := range s.blobs { // children may be waiting for what is no longer promised
		h.Notify(h.Whole())
	}
}

// each calls f with the current selection and a context that ends with it, and again for the next one until f returns in
// time. f's result for a pending selection counts only if it is an error.
func (s *selector) each(ctx context.Context, f func(context.Context, *selection) error) error {
	for {
		now := s.current()
		during, cancel := context.WithCancel(ctx)
		stop := context.AfterFunc(now.replaced, cancel)
		err := f(during, now)
		if err == nil && now.pending {
			<-during.Done()
			err = context.Cause(during)
		}
		stop()
		cancel()
		if now.replaced.Err() == nil || ctx.Err() != nil {
			return err
		}
	}
}

// errNoDonor is a permanent error, because the image's own layers are a better remedy than retries.
var errNoDonor = errors.New("an earlier version's data is unavailable")

// Download returns when every selected piece has been cached once. If donors cannot be obtained or kept, it selects the
// exact layers instead.
func (s *Session) Download(ctx context.Context) error {
	return s.selector.each(ctx, func(ctx context.Context, sel *selection) error {
		err := s.download(ctx, sel)
		withDonors := sel.pending && !sel.onDemand || sel.partial
		if err != nil && withDonors && ctx.Err() == nil && !origin.Unavailable(err) && !errors.Is(err, origin.ErrUnauthorized) {
			s.log.Info("downloading the whole image instead of reusing files", "cause", err)
			s.SelectExact(false)
		}
		return err
	})
}

// AwaitStartupSet waits until the selected part of the startup working set is cached.
func (s *Session) AwaitStartupSet(ctx context.Context) error {
	return s.selector.each(ctx, func(ctx context.Context, sel *selection) error {
		return sel.awaitStartupSet(ctx, s.Plan.Spec, s.Blobs)
	})
}

// SelectFiles limits the download to the ranges that a reuse plan needs. The plan must be about this session's blobs.
func (s *Session) SelectFiles(p *reuse.Plan) {
	next := &selection{partial: true, ranges: map[int][]ztoc.Range{}, holders: map[int][]int{}}
	for _, l := range p.Layers {
		if n := s.Plan.Number(l.Blob.Digest); !s.Blobs[n].Complete() {
			next.ranges[n] = l.Ranges
		}
		if len(s.Plan.Nodes) == 1 { // a shared chain hardly widens
			s.chain.Scattered(l.Blob)
		}
	}
	for _, d := range p.Donors {
		n := s.Plan.Number(d.Blob.Digest)
		next.ranges[n] = d.Ranges
		holders := slices.DeleteFunc(s.named(d.Holders), func(i int) bool { return i < 0 })
		if len(holders) > 0 { // each root begins with another one
			first := s.Plan.Me % len(holders)
			next.holders[n] = slices.Concat(holders[first:], holders[:first])
		}
	}
	s.selector.set(next)
}

// SelectExact has the image's own layers downloaded whole, and no donors. That cannot be undone. alone says that the
// job's other nodes do not do the same.
func (s *Session) SelectExact(alone bool) {
	next := &selection{alone: alone, ranges: map[int][]ztoc.Range{}}
	for n := range s.Blobs {
		if s.Plan.IsForReuse(n) {
			next.ranges[n] = nil
		}
	}
	s.selector.set(next)
}

// Partial reports whether SelectFiles is in effect. The context ends when that may have changed.
func (s *Session) Partial() (bool, context.Context) {
	now := s.selector.current()
	return now.partial, now.replaced
}

// OnDemand reports whether Job.OnDemand is in effect. The context ends when that may have changed.
func (s *Session) OnDemand() (bool, context.Context) {
	now := s.selector.current()
	return now.onDemand, now.replaced
}

// HasSelected reports whether the download has nothing to do.
func (s *Session) HasSelected() bool { return s.selector.current().cached(s.Blobs) }

// AwaitSelection waits until SelectFiles or SelectExact has been called, if the plan has donors.
func (s *Session) AwaitSelection(ctx context.Context) error {
	if now := s.selector.current(); now.pending && !now.onDemand {
		return await.Chan(ctx, now.replaced.Done())
	}
	return nil
}

// HeldElsewhere reports whether another node has, or has begun earlier to pull, each layer that is incomplete here.
func (s *Session) HeldElsewhere(ctx context.Context) bool {
	holders, pulls := s.node.Holders(ctx, s.Plan.Digests...), s.follower.ancestry()
	return !slices.ContainsFunc(s.Plan.Layers, func(n int) bool {
		h := s.Blobs[n]
		return !h.Complete() && len(holders[h.Ref.Digest]) == 0 && len(pulls[n].Earlier) == 0
	})
}
