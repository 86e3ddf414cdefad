package transfer

import (
	"context"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/muster-hpc/muster/agent/internal/await"
	"github.com/muster-hpc/muster/agent/internal/cluster"
	"github.com/muster-hpc/muster/agent/internal/ranges"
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

// A segment is the part of a miss that is one request to an ancestor.
type segment struct {
	ztoc.Range
	blob, tree int
}

// segmentAt returns the first segment of r. Adjacent pieces with the same root in one cell of a grid all use the first
// one's tree, so every node routes any part of them the same way.
func (s *Session) segmentAt(n int, r ztoc.Range) segment {
	cell := ztoc.Range{Start: r.Start, End: r.Start + 1}.Widen(ranges.MaxUrgent, s.Blobs[n].Ref.Size)
	all := s.sameRoot(n, r.Start, cell)
	return segment{r.Intersect(all), n, s.Plan.TreeAt(n, all.Start)}
}

// sameRoot returns the range around off, within limit, whose pieces have one root.
func (s *Session) sameRoot(n int, off int64, limit ztoc.Range) ztoc.Range {
	p := s.Plan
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
func (s *Session) fetchMiss(ctx context.Context, n int, r ztoc.Range, priority ztoc.Priority) error {
	g, running := errgroup.WithContext(ctx)
	g.SetLimit(maxMisses)
	for !r.Empty() && running.Err() == nil {
		seg := s.segmentAt(n, r)
		if s.Plan.Root(seg.tree) == s.Plan.Me {
			seg.Range = s.sameRoot(n, r.Start, r)
			g.Go(func() error { return s.fetchDirect(running, n, seg.Range, priority) })
		} else {
			g.Go(func() error {
				select {
				case s.misses.slots[priority] <- struct{}{}:
				case <-running.Done():
					return context.Cause(running)
				}
				s.askAncestors(running, seg)
				<-s.misses.slots[priority]
				return s.fetchDirect(running, n, seg.Range, priority)
			})
		}
		r.Start = seg.End
	}
	return g.Wait()
}

// fetchFor caches r for a peer. Requests only ever travel towards the root, so waits cannot form a cycle.
func (s *Session) fetchFor(ctx context.Context, node, n int, r ztoc.Range) error {
	if seg := s.segmentAt(n, r); s.Plan.Before(seg.tree, s.Plan.Me, node) {
		s.askAncestors(ctx, seg)
	}
	return s.fetchDirect(ctx, n, r, ztoc.Demand)
}

// fetchDirect caches what is missing of r from layerSources.
func (s *Session) fetchDirect(ctx context.Context, n int, r ztoc.Range, priority ztoc.Priority) error {
	if priority == ztoc.Demand && !s.Blobs[n].Have(r) {
		s.readAround(n, r)
	}
	return s.chain.Ensure(ctx, s.Blobs[n].Ref, r, priority)
}

// readAround moves the surroundings of a miss to the front of the download if the registry is distant. It stays within
// this node's share, so nothing is fetched twice.
func (s *Session) readAround(n int, miss ztoc.Range) {
	h, reach := s.Blobs[n], s.registry.link.RoundTrip()
	if reach < ztoc.PieceSize || !s.downloading.Load() || s.Plan.Root(s.Plan.TreeAt(n, miss.Start)) != s.Plan.Me {
		return
	}
	miss = miss.Widen(sharedUnit, h.Ref.Size)
	near := ztoc.Range{Start: max(0, miss.Start-reach/2), End: min(miss.End+reach, h.Ref.Size)}
	near = s.sameRoot(n, miss.Start, near.Widen(ranges.MaxUrgent, h.Ref.Size))
	for _, r := range []ztoc.Range{{Start: miss.End, End: near.End}, {Start: near.Start, End: miss.Start}} {
		if r.Start < r.End {
			s.background.Go(func() { _ = s.chain.Ensure(s.ctx, h.Ref, r, ztoc.Prefetch) })
		}
	}
}

// misses are a session's requests to ancestors.
type misses struct {
	slots [2]chan struct{} // by priority

	mu      sync.Mutex
	running map[segment]chan struct{}
}

func newMisses() *misses {
	return &misses{
		slots:   [2]chan struct{}{make(chan struct{}, maxMisses), make(chan struct{}, maxMisses)},
		running: map[segment]chan struct{}{},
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
func (s *Session) askAncestors(ctx context.Context, seg segment) {
	for other := s.misses.begin(seg); other != nil; other = s.misses.begin(seg) {
		if await.Chan(ctx, other) != nil {
			return
		}
	}
	defer s.misses.end(seg)
	h, sources := s.Blobs[seg.blob], s.ancestorSources(seg.tree)
	if gaps := h.Missing(seg.Range); len(gaps) > 0 && len(sources) > 0 {
		off := gaps[0].Start
		if p := make([]byte, gaps[len(gaps)-1].End-off); s.readFrom(ctx, sources, seg.blob, p, off) == nil {
			_ = s.chain.Give(h.Ref, p, off) // otherwise it stays missing
		}
	}
}

// ancestorSources lists where to get a range that a reader is waiting for: the parent and the nodes above it, which
// fetch it if necessary, and then the caches of the backup seeds.
func (s *Session) ancestorSources(tree int) (list []ranges.Source) {
	depth := s.Plan.Depth(tree, s.Plan.Me)
	for _, i := range s.Plan.Ancestors(tree, s.Plan.Me) {
		depth--
		timeout := time.Duration(proxyTimeouts+depth) * s.node.Timeout // the node next to a fault gives up first
		switch {
		case s.abandoned.Load() || s.Is(i, cluster.Excluded, cluster.Unresponsive):
		case depth > 0:
			list = append(list, s.svc.relay(s.client.Proxy(s.Plan.Nodes[i], timeout)))
		case depth == 0:
			list = append(list, s.client.Proxy(s.Plan.Nodes[i], timeout))
		default:
			list = append(list, s.cached(i)...)
		}
	}
	return list
}

// relay applies maxRelayed to a proxy.
func (v *Service) relay(proxy ranges.Source) ranges.Source {
	entry, _ := v.relayed.LoadOrStore(proxy.Peer, new(atomic.Int32))
	count := entry.(*atomic.Int32)
	return ranges.Source{Peer: proxy.Peer, Open: func(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
		defer count.Add(-1)
		if count.Add(1) > maxRelayed {
			return nil, peer.ErrBusy
		}
		return proxy.Open(ctx, d, r)
	}}
}
