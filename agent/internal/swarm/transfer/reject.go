package transfer

import (
	"context"
	"errors"
	"slices"

	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// Nodes forward data without verifying it, so what one mount finds corrupt may lie in the caches of all its ancestors,
// whose own programs may never read it.

// recheckRPC has a node verify what it has cached of a range, and drop what is corrupt.
var recheckRPC = peer.Question[recheckRequest, struct{}]{Name: "Recheck"}

type recheckRequest struct {
	Plan  string     `json:"plan"`
	Blob  int        `json:"blob"`
	Range ztoc.Range `json:"range"`
}

// Reject drops a range that a mount found corrupt, unless the layer index shows that it is fine. The peers that could
// send it next drop their corrupt copies first. A peer is excluded only if it sends corrupt data again: the fault may lie
// with the local disk or the mount.
func (s *Session) Reject(ctx context.Context, n int, r ztoc.Range, cause string) error {
	if r.Empty() {
		return nil
	}
	h := s.Blobs[n]
	z, bad := s.badSpans(n, r)
	if z != nil && len(bad) == 0 {
		s.log.Warn("a mount rejected valid data", "layer", h.Ref.Digest, "range", r, "cause", cause)
		return nil
	}
	corrupt := slices.DeleteFunc(bad, func(i int) bool { return !h.Have(z.Span(i).Blob) })
	blamed := map[int]bool{}
	blameIfCorrupt := func(nodes []int, i int) {
		wrong := cluster.FanOut(nodes, repairFetches, func(node int) bool { return !blamed[node] && s.sendsCorrupt(ctx, node, n, z, i) })
		for k, node := range nodes {
			if wrong[k] {
				blamed[node] = true
				s.blame(node, "layer", h.Ref.Digest, "cause", cause)
			}
		}
	}
	for _, i := range corrupt {
		blameIfCorrupt(s.senders(n, z.Span(i).Blob), i)
	}
	unable := s.recheckAt(ctx, s.suppliers(ctx, n, r), n, r)
	for _, i := range corrupt {
		blameIfCorrupt(unable, i)
	}
	return s.drop(n, r, errors.New(cause))
}

func (s *Session) drop(n int, r ztoc.Range, cause error) error {
	s.pieces.set(unknownSource, s.Plan.PiecesIn(n, r)...)
	return s.chain.Reject(s.Blobs[n].Ref, r, cause)
}

// recheckAt has some nodes verify a range. It returns those that cannot: older agents, and nodes without the index.
func (s *Session) recheckAt(ctx context.Context, nodes []int, n int, r ztoc.Range) (unable []int) {
	errs := cluster.FanOut(nodes, hashFanOut, func(node int) error {
		_, err := cluster.Call(ctx, s.node, s.Plan.Nodes[node], recheckRPC, recheckRequest{s.Plan.ID, n, r})
		return err
	})
	for k, err := range errs {
		if errors.Is(err, peer.ErrUnknown) || errors.Is(err, peer.ErrNotHere) {
			unable = append(unable, nodes[k])
		}
	}
	return unable
}

// sendsCorrupt reports whether a node sends a corrupt span i of layer n from its cache.
func (s *Session) sendsCorrupt(ctx context.Context, node, n int, z *ztoc.Ztoc, i int) bool {
	span := z.Span(i).Blob
	p := make([]byte, span.Len())
	err := s.readFrom(ctx, s.known(node), n, p, span.Start)
	return err == nil && !matches(z, i, p)
}

// senders lists the parents whose streams have delivered a range.
func (s *Session) senders(n int, r ztoc.Range) (nodes []int) {
	for _, x := range s.Plan.PiecesIn(n, r) {
		if node := s.pieces.source(x); node >= 0 {
			nodes = append(nodes, node)
		}
	}
	return distinct(nodes)
}

// suppliers lists the responsive nodes that could send a range, to this node or to its ancestors.
func (s *Session) suppliers(ctx context.Context, n int, r ztoc.Range) []int {
	nodes := slices.Clone(s.router.resolvers(n))
	for _, c := range s.router.view(ctx).AnyPeer(s.Plan.TreeAt(n, r.Start)) {
		nodes = append(nodes, c.Index)
	}
	for !r.Empty() {
		seg := s.misses.segmentAt(n, r)
		nodes = append(nodes, s.Plan.Ancestors(seg.tree, s.Plan.Me)...)
		r.Start = seg.End
	}
	return slices.DeleteFunc(distinct(nodes), func(i int) bool { return i == s.Plan.Me || s.Is(i, cluster.Unresponsive) })
}

func distinct(nodes []int) []int {
	slices.Sort(nodes)
	return slices.Compact(nodes)
}

func (v *Service) handleRecheck(ctx context.Context, from string, q recheckRequest) (struct{}, error) {
	s, err := v.findFor(ctx, from, q.Plan, q.Blob)
	if err != nil {
		return struct{}{}, err
	}
	h := s.Blobs[q.Blob]
	if !s.Plan.IsLayer(q.Blob) || q.Range.Empty() || !h.Whole().Contains(q.Range) {
		return struct{}{}, peer.ErrNotHere
	}
	corrupt, err := s.corruptRanges(ctx, q.Blob, q.Range)
	for _, r := range corrupt {
		s.log.Warn("dropping corrupt data that a peer has reported", "layer", h.Ref.Digest, "range", r, "host", from)
		_ = s.drop(q.Blob, r, ztoc.ErrMismatch) // it is dropped in any case
	}
	return struct{}{}, err
}

// corruptRanges verifies what is cached of r. Without an index, that is possible only for a whole layer.
func (s *Session) corruptRanges(ctx context.Context, n int, r ztoc.Range) (list []ztoc.Range, _ error) {
	h := s.Blobs[n]
	z, bad := s.badSpans(n, r)
	if z == nil {
		if r != h.Whole() || !h.Complete() {
			return nil, peer.ErrNotHere
		}
		err := h.Verify(ctx)
		if errors.Is(err, store.ErrCorrupt) {
			return []ztoc.Range{r}, nil
		}
		return nil, err
	}
	for _, i := range bad {
		span := z.Span(i).Blob
		gaps := h.Missing(span)
		if len(gaps) > 0 && (gaps[0].Contains(span) || !r.Contains(span)) { // absent, or only a neighbor
			continue
		}
		// A part of a span cannot be verified, so this fetches the rest.
		p := make([]byte, span.Len())
		err := s.chain.ReadAt(ctx, h.Ref, p, span.Start, ztoc.Demand)
		if err == nil && !matches(z, i, p) {
			list = append(list, span)
		}
	}
	return list, nil
}
