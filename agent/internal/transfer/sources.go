package transfer

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"sync/atomic"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/blob"
	"github.com/muster-hpc/muster/agent/internal/cluster"
	"github.com/muster-hpc/muster/agent/internal/ranges"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	maxUpstream   = 16 // nodes at the top of a tree that are asked for a missing piece
	maxSampled    = 16 // further nodes, different ones at each attempt
	maxProxies    = 3  // seeds that are asked to fetch what this node cannot
	proxyTimeouts = 3  // a reader waits this many short timeouts for a root that fetches on its behalf
)

// A chainOrigin is the chain's way to a range that is not cached.
type chainOrigin struct{ s *Session }

// Reject implements fetch.Rejecter. Data from outside the job cannot be traced, and asking the same node again would
// turn its fault into a read error here.
func (o chainOrigin) Reject(d ztoc.Digest, _ ztoc.Range, _ error) { o.s.suspect.Store(d, true) }

// Blob implements fetch.Origin.
func (o chainOrigin) Blob(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
	s := o.s
	n := s.Plan.Number(d)
	if n < 0 {
		return nil, fmt.Errorf("blob %s is not part of image %s", d, s.Plan.Spec.Image)
	}
	if !s.Plan.IsLayer(n) {
		return s.openMetadata(ctx, n, r)
	}
	f := &flight{}
	body, err := s.client.Open(ctx, ranges.Request{
		Digest: d, Range: r,
		Sources: func(r ztoc.Range) []ranges.Source { return s.layerSources(ctx, n, r, f) },
		Fallback: func(r ztoc.Range) []ranges.Source {
			if s.seeding.delegates(ctx) {
				return s.cached(s.upstream(s.Plan.TreeAt(n, r.Start))...)
			}
			return append(s.guest.cached(s.holders()[d]...), s.anyPeer(n, r)...)
		},
	})
	if err != nil {
		return nil, err
	}
	if f.ReadCloser = body; s.seeding.delegates(ctx) {
		s.seeding.advance()
	}
	return f, nil
}

// A flight is one request of the chain.
type flight struct {
	io.ReadCloser
	urgent atomic.Bool // a reader is waiting for these bytes
}

// RangeIgnored implements fetch.RangeIgnorer.
func (f *flight) RangeIgnored() bool { return fetch.RangeIgnored(f.ReadCloser) }

// WakeAt implements fetch.Sleeper. It is not passed on to the socket: the kernel would buffer that much on each
// connection, and those bytes would still arrive while prefetch is throttled.
func (f *flight) WakeAt(n int) { f.urgent.Store(n == 1) }

// layerSources lists where to get a range of layer n.
func (s *Session) layerSources(ctx context.Context, n int, r ztoc.Range, f *flight) (list []ranges.Source) {
	b, tree := s.Plan.Spec.Blobs[n], s.Plan.TreeAt(n, r.Start)
	if s.seeding.delegates(ctx) {
		if list = s.cached(s.upstream(tree)...); !s.seeding.overdue() {
			return list
		}
	}
	fast, slow := s.outsideSources(ctx, n, r)
	if list = append(list, fast...); !s.node.IsSeed() || s.registry.down.Load() {
		list = append(list, slow...)
	}
	if s.Request().File() != "" { // the resolver has read all of it
		list = append(list, s.cached(s.named(s.Plan.Resolvers)...)...)
	} else if b.Size < image.WholeBelow && b.Ztoc != "" { // the resolver pulled it, unless the image came with an index
		list = append(list, s.cached(s.named(s.Plan.Resolvers[:1])...)...)
	}
	switch {
	case !s.node.IsSeed():
		return append(list, s.anyPeer(n, r)...)
	case s.registry.down.Load() || s.startedLate.Load():
		list = append(list, s.anyPeer(n, r)...)
	case s.Plan.Root(tree) != s.Plan.Me: // standing in for the root: others may have it by now
		list = append(list, s.cached(s.upstream(tree)...)...)
	}
	return append(list, s.registry.source(f))
}

// outsideSources lists the holders and earlier pulls of layer n: those to prefer to the registry, and the rest.
func (s *Session) outsideSources(ctx context.Context, n int, r ztoc.Range) (fast, slow []ranges.Source) {
	fast, slow = s.holderSources(ctx, n, r)
	if _, suspect := s.suspect.Load(s.Blobs[n].Ref.Digest); suspect {
		return nil, append(fast, slow...)
	}
	pulls, preferred := s.follower.sources(ctx, n, r)
	if preferred {
		return append(pulls, fast...), slow
	}
	return append(fast, pulls...), slow
}

// anyPeer lists the top of the tree and a sample of other nodes, the excluded ones last. If the registry fails here,
// other seeds are then asked to fetch the range: a restarted agent, for example, has lost the user's credentials.
func (s *Session) anyPeer(n int, r ztoc.Range) []ranges.Source {
	nodes := s.upstream(s.Plan.TreeAt(n, r.Start))
	size, first := len(s.Plan.Nodes), rand.IntN(len(s.Plan.Nodes))
	var excluded []int
	for k := range min(size, maxSampled) {
		if i := (first + k) % size; s.Is(i, cluster.Excluded) {
			excluded = append(excluded, i)
		} else if i != s.Plan.Me && !slices.Contains(nodes, i) {
			nodes = append(nodes, i)
		}
	}
	list := s.cached(append(nodes, excluded...)...)
	if s.registry.down.Load() {
		seeds := s.usable(append(s.Plan.Seeds(), s.Plan.Deputies(s.Plan.TreeAt(n, r.Start))...))
		for _, i := range seeds[:min(len(seeds), maxProxies)] {
			list = append(list, s.client.Proxy(s.Plan.Nodes[i], s.node.Timeout))
		}
	}
	return list
}

// upstream lists the usable nodes that receive a tree's pieces first.
func (s *Session) upstream(tree int) []int {
	nodes := make([]int, len(s.Plan.Nodes))
	for i := range nodes {
		nodes[s.Plan.Rank(tree, i)] = i
	}
	nodes = s.usable(nodes)
	return nodes[:min(len(nodes), maxUpstream)]
}

// named returns the numbers of some nodes, without this one.
func (s *Session) named(names []string) (nodes []int) {
	for _, name := range names {
		if i := s.Plan.Host(name); i != s.Plan.Me {
			nodes = append(nodes, i)
		}
	}
	return nodes
}

func (s *Session) cached(nodes ...int) (list []ranges.Source) {
	for _, i := range nodes {
		list = append(list, s.client.Cached(s.Plan.Nodes[i])...)
	}
	return list
}

// readFrom fills p from blob n at the given sources, bypassing the chain and the cache.
func (s *Session) readFrom(ctx context.Context, sources []ranges.Source, n int, p []byte, off int64) error {
	q := ranges.Request{Digest: s.Blobs[n].Ref.Digest, Range: blob.Extent(p, off), Sources: ranges.Fixed(sources...)}
	_, err := s.client.ReadFull(ctx, q, p)
	return err
}
