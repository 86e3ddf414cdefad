package transfer

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/internal/swarm/budget"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/ranges"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/interval"
	"github.com/muster-hpc/muster/internal/panics"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// maxEvictions is the number of downloads after which the cache may have lost part of the image.
const maxEvictions = 4

var errComplete = errors.New("all pieces are cached")

// Fill downloads the plan's blobs, and again whatever is evicted or dropped before verified is closed. download calls
// Download when the node's policy allows.
func (s *Session) Fill(ctx context.Context, verified <-chan struct{}, download func(context.Context) error) error {
	drops := func() (n int64) {
		for _, h := range s.Blobs {
			n += h.Drops()
		}
		return n
	}
	for evictions := 0; evictions < maxEvictions; {
		before := drops()
		if err := download(ctx); err != nil {
			return err
		}
		for s.HasSelected() {
			select {
			case <-verified:
				return nil
			case <-time.After(blob.PollInterval):
			}
		}
		if drops() == before {
			evictions++
			s.SelectExact(false) // donors are not reserved
		}
	}
	return fmt.Errorf("image %s: cache %s on node %s keeps evicting this image during staging: %w; "+
		"raise store.quota, or use 'muster run', which needs less",
		s.Plan.Spec.Image, s.svc.Cache.Store.Dir(), s.node.Name, store.ErrNoSpace)
}

// A download is one pass over the plan's missing pieces.
type download struct {
	*members
	blobs    []*blob.Handle
	selected *selection
	order    *startupOrder
	chain    *fetch.Chain
	router   *router
	sources  *pieceSources
	budget   *budget.Budget
	yields   func() bool // see Job.Yields
	requests int         // see Options
	streams  int         // to each parent and, from a seed, to the registry

	ctx    context.Context // of this pass
	group  panics.Group
	pieces [][]planner.Piece // by tree
	health []*cluster.Health // by tree
	warm   atomic.Bool       // the startup working set is cached

	mu       sync.Mutex
	parents  map[int]*parent // running streams, by node
	checked  time.Time       // by the last review
	received int64           // at that time
}

// download returns when every piece of a selection has been cached once.
func (s *Session) download(ctx context.Context, selected *selection) error {
	s.misses.downloading.Store(true)
	defer s.misses.downloading.Store(false)
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	p := s.Plan
	d := &download{
		members: s.members, blobs: s.Blobs, selected: selected, chain: s.chain, router: s.router, sources: s.pieces,
		budget: s.svc.Budget, yields: s.job.Yields, requests: s.svc.Requests, order: &s.order,
		parents: map[int]*parent{}, checked: time.Now(), received: s.Progress.Received(),
	}
	d.group, d.ctx = panics.WithContext(ctx)
	sources := map[int]bool{} // -1 is the registry
	for t := range p.Trees() {
		d.pieces, d.health = append(d.pieces, nil), append(d.health, s.client.Health.Scope())
		sources[p.Parent(t, p.Me)] = true
	}
	d.streams = policy.Streams(runtime.GOMAXPROCS(0), len(sources), p.Size)
	for x := range planner.Piece(p.Pieces()) {
		d.pieces[p.Tree(x)] = append(d.pieces[p.Tree(x)], x)
	}
	d.warm.Store(!p.Spec.KnowsFirst())
	d.group.Go(d.seed)
	for t := range p.Trees() {
		if p.Root(t) != p.Me && !selected.alone {
			d.assign(t)
		}
	}
	var watchers sync.WaitGroup
	watchers.Go(func() { d.warm.Store(s.AwaitStartupSet(d.ctx) == nil) })
	watchers.Go(func() { panics.Log(d.reviewParents) })
	watchers.Go(func() { // pieces also arrive in other ways
		if selected.wait(d.ctx, s.Blobs) == nil {
			cancel(errComplete)
		}
	})
	err := d.group.Wait()
	watchers.Wait()
	if errors.Is(context.Cause(ctx), errComplete) {
		return nil
	}
	return err
}

// budgeted reports whether the download is subject to the node's budget now.
func (d *download) budgeted() bool { return d.warm.Load() && d.router.idle() }

// admit waits until the budget allows fetching r. Responses are not slowed down, because a reader may join them.
func (d *download) admit(ctx context.Context, n int, r ztoc.Range) {
	for _, gap := range d.blobs[n].Missing(r) {
		d.pace(ctx, gap.Len())
	}
}

// pace waits until the budget allows n bytes from any source.
func (d *download) pace(ctx context.Context, n int64) {
	n = d.budget.Yield(ctx, n, func() bool { return d.budgeted() && d.yields() })
	d.budget.Wait(ctx, n, d.budgeted)
}

func (d *download) fetch(ctx context.Context, n int, r ztoc.Range) error {
	err := d.chain.Ensure(ctx, d.blobs[n].Ref, r, ztoc.Prefetch)
	if err == nil {
		return nil
	}
	if ctx.Err() == nil {
		d.log.Info("a download failed", "cause", err) // with the details that explain leaves out
	}
	q := d.router.request()
	if isFileError(q, err) && q.Ready == control.Mounted {
		d.failAfterEarlierLayers(n, explain(q.Image, err))
		return nil
	}
	return explain(q.Image, err)
}

// explain words a failed download for the job's user.
func explain(image string, err error) error {
	switch {
	case errors.As(err, new(*origin.Error)):
	case errors.Is(err, ranges.ErrNoSource) && !errors.Is(err, ztoc.ErrMismatch) && !errors.Is(err, peer.ErrWrong):
		err = &origin.Error{Message: "none of the job's nodes has delivered the data", Err: origin.ErrUnreachable}
	default:
		return fmt.Errorf("image %s: %w", image, err)
	}
	return origin.Explain(image, err)
}

// missing returns the uncached ranges of a tree, by blob, merged.
func (d *download) missing(tree int) map[int][]ztoc.Range { return d.missingOf(d.pieces[tree]) }

func (d *download) missingOf(pieces []planner.Piece) map[int][]ztoc.Range {
	out := map[int][]ztoc.Range{}
	for _, x := range pieces {
		n, piece := d.Plan.Range(x)
		for _, gap := range d.selected.within(n, d.blobs[n].Missing(piece)...) {
			gap = piece.Intersect(gap)
			if last := len(out[n]) - 1; last >= 0 && out[n][last].End == gap.Start {
				out[n][last].End = gap.End
			} else {
				out[n] = append(out[n], gap)
			}
		}
	}
	return out
}

// missingStartup is missing, limited to the startup working set.
func (d *download) missingStartup(tree int) map[int][]ztoc.Range {
	out := map[int][]ztoc.Range{}
	for n, gaps := range d.missing(tree) {
		if in, _ := interval.Split(gaps, d.Plan.Spec.Blobs[n].First); len(in) > 0 {
			out[n] = in
		}
	}
	return out
}

// assign requests a tree from its next parent or, if there is none, through the chain.
func (d *download) assign(tree int) {
	p := d.Plan
	if d.ctx.Err() != nil || len(d.missing(tree)) == 0 {
		return
	}
	avoid := func(i int) bool { return d.health[tree].Is(p.Nodes[i].Name, cluster.Declined, cluster.Excluded) }
	if i, ok := p.NextParent(tree, p.Me, avoid); ok {
		d.subscribe(i, tree)
		return
	}
	d.group.Go(func() error {
		d.pollUpstream(tree, d.missing)
		for n, gaps := range d.missing(tree) {
			for _, r := range gaps {
				d.admit(d.ctx, n, r)
				if err := d.fetch(d.ctx, n, r); err != nil {
					return err
				}
			}
		}
		return nil
	})
}

// failOver moves a tree to the next parent. The startup working set bypasses that node's queue.
func (d *download) failOver(tree int) {
	d.assign(tree)
	if len(d.missingStartup(tree)) > 0 {
		d.group.Go(func() error { d.pollUpstream(tree, d.missingStartup); return nil })
	}
}

// pollUpstream collects pieces from the top of a tree, for as many rounds as the plan says.
func (d *download) pollUpstream(tree int, missing func(tree int) map[int][]ztoc.Range) {
	sources := d.cached(d.upstream(tree)...)
	for left := d.Plan.Polls(tree, d.Plan.Me); left > 0; left-- {
		for n, gaps := range missing(tree) {
			for _, gap := range gaps {
				for _, x := range d.Plan.PiecesIn(n, gap) {
					_, r := d.Plan.Range(x)
					r = r.Intersect(gap)
					if p := make([]byte, r.Len()); d.readFrom(d.ctx, sources, n, p, r.Start) == nil {
						_ = d.chain.Give(d.blobs[n].Ref, p, r.Start) // otherwise it stays missing
					} else if d.ctx.Err() != nil {
						return
					}
				}
			}
		}
		if len(missing(tree)) == 0 || left == 1 || await.Sleep(d.ctx, planner.PollEvery) != nil {
			return
		}
	}
}
