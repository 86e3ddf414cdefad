package transfer

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sort"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/muster-hpc/muster/agent/internal/await"
	"github.com/muster-hpc/muster/agent/internal/blob"
	"github.com/muster-hpc/muster/agent/internal/cluster"
	"github.com/muster-hpc/muster/agent/internal/ranges"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	maxEvictions = 4 // downloads after which the cache had lost part of the image

	pollRounds   = 6
	pollInterval = 500 * time.Millisecond
)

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
		for !slices.ContainsFunc(s.Blobs, func(h *blob.Handle) bool { return !h.Complete() }) {
			select {
			case <-verified:
				return nil
			case <-time.After(blob.PollInterval):
			}
		}
		if drops() == before {
			evictions++
		}
	}
	return fmt.Errorf("image %s: cache %s on node %s keeps evicting this image during staging: %w; "+
		"raise store.quota, or use 'muster run', which needs less",
		s.Plan.Spec.Image, s.svc.Cache.Store.Dir(), s.node.Name, store.ErrNoSpace)
}

// A download is one pass over the plan's missing pieces.
type download struct {
	s      *Session
	ctx    context.Context
	group  *errgroup.Group
	pieces [][]planner.Piece // by tree
	health []*cluster.Health // by tree
	warm   atomic.Bool       // the startup working set is cached

	mu       sync.Mutex
	parents  map[int]*parent // running streams, by node
	checked  time.Time       // by the straggler detector
	received int64           // at that time
}

// Download returns when every piece has been cached once.
func (s *Session) Download(ctx context.Context) error {
	s.downloading.Store(true)
	defer s.downloading.Store(false)
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	p := s.Plan
	d := &download{s: s, parents: map[int]*parent{}, checked: time.Now(), received: s.Progress.Received()}
	d.group, d.ctx = errgroup.WithContext(ctx)
	for range p.Trees() {
		d.pieces, d.health = append(d.pieces, nil), append(d.health, s.client.Health.Scope())
	}
	for x := range planner.Piece(p.Pieces()) {
		d.pieces[p.Tree(x)] = append(d.pieces[p.Tree(x)], x)
	}
	d.warm.Store(!p.Spec.KnowsFirst())
	d.group.Go(d.seed)
	for t := range p.Trees() {
		if p.Root(t) != p.Me {
			d.assign(t)
		}
	}
	var watchers sync.WaitGroup
	watchers.Go(func() { d.warm.Store(s.AwaitStartupSet(d.ctx) == nil) })
	watchers.Go(d.detectStragglers)
	watchers.Go(func() { // pieces also arrive in other ways
		if !slices.ContainsFunc(s.Blobs, func(h *blob.Handle) bool { return h.Wait(d.ctx, h.Whole()) != nil }) {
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
func (d *download) budgeted() bool { return d.warm.Load() && d.s.Background() }

// admit waits until the budget allows fetching r. Responses are not slowed down, because a reader may join them.
func (d *download) admit(ctx context.Context, n int, r ztoc.Range) {
	for _, gap := range d.s.Blobs[n].Missing(r) {
		d.s.svc.Budget.Wait(ctx, gap.Len(), d.budgeted)
	}
}

func (d *download) fetch(ctx context.Context, n int, r ztoc.Range) error {
	err := d.s.chain.Ensure(ctx, d.s.Blobs[n].Ref, r, ztoc.Prefetch)
	if err == nil {
		return nil
	}
	if ctx.Err() == nil {
		d.s.log.Info("a download failed", "cause", err) // with the details that explain leaves out
	}
	return d.s.explain(err)
}

// explain words a failed download for the job's user.
func (s *Session) explain(err error) error {
	image := s.Request().Image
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
func (d *download) missing(tree int) map[int][]ztoc.Range {
	out := map[int][]ztoc.Range{}
	for _, x := range d.pieces[tree] {
		n, piece := d.s.Plan.Range(x)
		for _, gap := range d.s.Blobs[n].Missing(piece) {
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
		if in, _ := split(gaps, d.s.Plan.Spec.Blobs[n].First); len(in) > 0 {
			out[n] = in
		}
	}
	return out
}

// assign requests a tree from its nearest usable ancestor or, if there is none, through the chain.
func (d *download) assign(tree int) {
	p := d.s.Plan
	if d.ctx.Err() != nil || len(d.missing(tree)) == 0 {
		return
	}
	for _, i := range p.Ancestors(tree, p.Me) {
		if !d.health[tree].Is(p.Nodes[i].Name, cluster.Declined, cluster.Excluded) {
			d.subscribe(i, tree)
			return
		}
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

// failOver moves a tree to the next ancestor. The startup working set bypasses that node's queue.
func (d *download) failOver(tree int) {
	d.assign(tree)
	if len(d.missingStartup(tree)) > 0 {
		d.group.Go(func() error { d.pollUpstream(tree, d.missingStartup); return nil })
	}
}

// pollUpstream collects pieces from the top of a tree for a few seconds. A node that has excluded all its ancestors
// is probably mistaken, and the pieces will turn up there. Backup seeds skip this: it is their job to fetch them.
func (d *download) pollUpstream(tree int, missing func(tree int) map[int][]ztoc.Range) {
	s := d.s
	if s.Plan.Root(tree) == s.Plan.Me || slices.Contains(s.Plan.Deputies(tree), s.Plan.Me) {
		return
	}
	sources := s.cached(s.upstream(tree)...)
	for round := 1; ; round++ {
		for n, gaps := range missing(tree) {
			for _, gap := range gaps {
				for _, x := range s.Plan.PiecesIn(n, gap) {
					_, r := s.Plan.Range(x)
					r = r.Intersect(gap)
					if p := make([]byte, r.Len()); s.readFrom(d.ctx, sources, n, p, r.Start) == nil {
						_ = s.chain.Give(s.Blobs[n].Ref, p, r.Start) // otherwise it stays missing
					} else if d.ctx.Err() != nil {
						return
					}
				}
			}
		}
		if len(missing(tree)) == 0 || round == pollRounds || await.Sleep(d.ctx, pollInterval) != nil {
			return
		}
	}
}

// split divides list into the parts inside and outside of others, which are sorted and disjoint.
func split(list, others []ztoc.Range) (in, out []ztoc.Range) {
	for _, r := range list {
		from := sort.Search(len(others), func(i int) bool { return others[i].End > r.Start })
		for _, o := range others[from:] {
			both := r.Intersect(o)
			if both.Empty() {
				break
			}
			if r.Start < both.Start {
				out = append(out, ztoc.Range{Start: r.Start, End: both.Start})
			}
			in = append(in, both)
			r.Start = both.End
		}
		if !r.Empty() {
			out = append(out, r)
		}
	}
	return in, out
}
