package transfer

import (
	"context"
	"io"
	"sync"
	"sync/atomic"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/internal/swarm/ranges"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/panics"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	// DemandConns is the number of connections to one peer that on-demand reads need.
	DemandConns = 16
	// maxRelayed of them may wait for a peer that asks further up. The rest are left for requests to roots, which wait
	// for no other connection. Otherwise misses in different trees could hold all connections in a cycle.
	maxRelayed = DemandConns - 4

	maxMisses = 6 // requests to ancestors at once, for each priority of this node's own reads
)

// misses fetches what a reader on this node or on a descendant needs ahead of the plan.
type misses struct {
	*members
	blobs  []*blob.Handle
	chain  *fetch.Chain
	router *router
	slots  [2]chan struct{} // for requests to ancestors, by priority

	downloading atomic.Bool // a download of the whole plan is running

	mu      sync.Mutex
	running map[segment]chan struct{}
}

func newMisses(m *members, blobs []*blob.Handle, chain *fetch.Chain, r *router) *misses {
	return &misses{
		members: m, blobs: blobs, chain: chain, router: r,
		slots:   [2]chan struct{}{make(chan struct{}, maxMisses), make(chan struct{}, maxMisses)},
		running: map[segment]chan struct{}{},
	}
}

// A segment is the part of a miss that is one request to an ancestor.
type segment struct {
	ztoc.Range
	blob, tree int
}

// segmentAt returns the first segment of r. Adjacent pieces with the same root in one cell of a grid all use the first
// one's tree, so every node routes any part of them the same way.
func (m *misses) segmentAt(n int, r ztoc.Range) segment {
	cell := ztoc.Range{Start: r.Start, End: r.Start + 1}.Widen(ranges.MaxUrgent, m.blobs[n].Ref.Size)
	all := m.sameRoot(n, r.Start, cell)
	return segment{r.Intersect(all), n, m.Plan.TreeAt(n, all.Start)}
}

// sameRoot returns the range around off, within limit, whose pieces have one root.
func (m *misses) sameRoot(n int, off int64, limit ztoc.Range) ztoc.Range {
	p := m.Plan
	root := p.Root(p.TreeAt(n, off))
	for _, x := range p.PiecesIn(n, limit) {
		switch _, piece := p.Range(x); {
		case p.Root(p.Tree(x)) == root:
		case piece.End <= off:
			limit.Start = piece.End
		default:
			limit.End = min(limit.End, piece.Start)
		}
	}
	return limit
}

// fetchMiss caches r for a local reader, all segments at once.
func (m *misses) fetchMiss(ctx context.Context, n int, r ztoc.Range, priority ztoc.Priority) error {
	g, running := panics.WithContext(ctx)
	g.SetLimit(maxMisses)
	for !r.Empty() && running.Err() == nil {
		seg := m.segmentAt(n, r)
		if m.Plan.Root(seg.tree) == m.Plan.Me {
			seg.Range = m.sameRoot(n, r.Start, r)
			g.Go(func() error { return m.fetchDirect(running, n, seg.Range, priority) })
		} else {
			g.Go(func() error {
				select {
				case m.slots[priority] <- struct{}{}:
				case <-running.Done():
					return context.Cause(running)
				}
				m.askAncestors(running, seg)
				<-m.slots[priority]
				return m.fetchDirect(running, n, seg.Range, priority)
			})
		}
		r.Start = seg.End
	}
	return g.Wait()
}

// fetchFor caches r for a peer. Requests only ever travel towards the root, so waits cannot form a cycle.
func (m *misses) fetchFor(ctx context.Context, node, n int, r ztoc.Range) error {
	if seg := m.segmentAt(n, r); m.Plan.Before(seg.tree, m.Plan.Me, node) {
		m.askAncestors(ctx, seg)
	}
	return m.fetchDirect(ctx, n, r, ztoc.Demand)
}

// fetchDirect caches what is missing of r from layerSources.
func (m *misses) fetchDirect(ctx context.Context, n int, r ztoc.Range, priority ztoc.Priority) error {
	if priority == ztoc.Demand && !m.blobs[n].Have(r) {
		m.readAround(n, r)
	}
	return m.chain.Ensure(ctx, m.blobs[n].Ref, r, priority)
}

// readAround moves the surroundings of a miss to the front of the download if the registry is distant. It stays within
// this node's share, so nothing is fetched twice.
func (m *misses) readAround(n int, miss ztoc.Range) {
	h, link := m.blobs[n], m.router.registry.measured()
	if !link.Distant() || !m.downloading.Load() || m.Plan.Root(m.Plan.TreeAt(n, miss.Start)) != m.Plan.Me {
		return
	}
	miss = miss.Widen(store.BlockSize, h.Ref.Size) // a gap beside it would cost the reader another round trip
	near := ztoc.Range{Start: max(0, miss.Start-link.RoundTrip/2), End: min(miss.End+link.RoundTrip, h.Ref.Size)}
	near = m.sameRoot(n, miss.Start, near.Widen(ranges.MaxUrgent, h.Ref.Size))
	for _, r := range []ztoc.Range{{Start: miss.End, End: near.End}, {Start: near.Start, End: miss.Start}} {
		if r.Start < r.End {
			m.background.Go(func() { _ = m.chain.Ensure(m.ctx, h.Ref, r, ztoc.Prefetch) })
		}
	}
}

// begin registers a request, unless one overlaps it. It then returns a channel that is closed when that one ends.
func (m *misses) begin(seg segment) (other <-chan struct{}) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for o, done := range m.running {
		if o.blob == seg.blob && !o.Intersect(seg.Range).Empty() {
			return done
		}
	}
	m.running[seg] = make(chan struct{})
	return nil
}

func (m *misses) end(seg segment) {
	m.mu.Lock()
	defer m.mu.Unlock()
	close(m.running[seg])
	delete(m.running, seg)
}

// askAncestors tries to cache a segment, with one request for this node and all its descendants.
func (m *misses) askAncestors(ctx context.Context, seg segment) {
	for other := m.begin(seg); other != nil; other = m.begin(seg) {
		if await.Chan(ctx, other) != nil {
			return
		}
	}
	defer m.end(seg)
	h, sources := m.blobs[seg.blob], m.router.ancestors(ctx, seg.tree)
	if gaps := h.Missing(seg.Range); len(gaps) > 0 && len(sources) > 0 {
		off := gaps[0].Start
		if p := make([]byte, gaps[len(gaps)-1].End-off); m.readFrom(ctx, sources, seg.blob, p, off) == nil {
			_ = m.chain.Give(h.Ref, p, off) // otherwise it stays missing
		}
	}
}

// relays counts a node's requests to each peer that wait for a further one.
type relays struct {
	counts sync.Map // peer name → *atomic.Int32
}

// limit applies maxRelayed to a proxy.
func (l *relays) limit(proxy ranges.Source) ranges.Source {
	entry, _ := l.counts.LoadOrStore(proxy.Peer, new(atomic.Int32))
	count := entry.(*atomic.Int32)
	return ranges.Source{Peer: proxy.Peer, Open: func(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
		defer count.Add(-1)
		if count.Add(1) > maxRelayed {
			return nil, peer.ErrBusy
		}
		return proxy.Open(ctx, d, r)
	}}
}
