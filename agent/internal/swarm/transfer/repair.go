package transfer

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/ranges"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/panics"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	repairPeers   = 5       // asked per poll: the two leaders, and random others
	repairFetches = 4       // concurrent piece requests
	repairBatch   = 2 << 20 // approximate size of a registry request
	faultyPieces  = 3       // a peer is excluded if it sent at least this many pieces, all corrupt
)

// A repair fixes a layer that does not match its digest. Without an index, corrupt pieces cannot be recognized and
// have been forwarded to many nodes. One leader therefore rebuilds the layer from first-hand pieces, those that a node
// got from the registry itself. The others wait for any node with a verified layer and copy the pieces whose hashes
// differ. In the end only the layer's digest is trusted.
type repair struct {
	*members
	n        int
	blob     *blob.Handle
	chain    *fetch.Chain
	router   *router
	sources  *pieceSources
	badSpans func(n int, r ztoc.Range) (*ztoc.Ztoc, []int)

	running  await.Mutex // guards rebuilds
	rebuilds int

	hashing  await.Mutex // guards verified
	verified hashes
}

// Repair makes one attempt to fix layer n, once it is complete. The caller checks the result.
func (s *Session) Repair(ctx context.Context, n int) error {
	r, h := s.repairs[n], s.Blobs[n]
	if err := h.Wait(ctx, h.Whole()); err != nil {
		return err
	}
	r.running.Lock()
	defer r.running.Unlock()
	for node, copied := -1, true; copied; node, copied = r.awaitCopy(ctx) {
		// Also before the first copy: the indexer and the verifier may have found the same fault.
		if sum, err := h.Hash(ctx); err != nil || sum == h.Ref.Digest {
			return err
		}
		if node >= 0 {
			s.exclude(node, sentBadHashes, 0)
		}
	}
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	r.rebuilds++
	if err := r.rebuild(ctx); err != nil {
		return fmt.Errorf("layer %s: %w", h.Ref.Digest, err)
	}
	return nil
}

// awaitCopy copies from a node with a verified layer, until it is this node's turn to rebuild. The number of nodes
// doubles with each turn, so the registry is not flooded when the leaders fail.
func (r *repair) awaitCopy(ctx context.Context) (node int, copied bool) {
	p := r.Plan
	// All versions must hash the same key.
	leaders := planner.Rendezvous("mend "+string(r.blob.Ref.Digest), p.Candidates, len(p.Candidates))
	rank := slices.Index(append(leaders, r.node.Name), r.node.Name)
	turn := time.Now().Add(policy.RepairWait(r.blob.Ref.Size, rank))
	for time.Now().Before(turn) && ctx.Err() == nil {
		nodes := append(r.named(leaders[:min(2, len(leaders))]), r.usable(rand.Perm(len(p.Nodes)))...)
		for k, i := range nodes[:min(len(nodes), repairPeers)] {
			err := r.copyFrom(ctx, i)
			if leaderGone := k == 0 && rank == 1 && !errors.Is(err, peer.ErrBusy); err == nil || leaderGone {
				return i, err == nil
			}
		}
		_ = await.Sleep(ctx, policy.RepairPoll)
	}
	return -1, false
}

func (r *repair) copyFrom(ctx context.Context, node int) error {
	if r.Is(node, cluster.Excluded) {
		return peer.ErrNotHere
	}
	theirs, err := r.askHashes(ctx, node, false)
	if err != nil {
		return err
	}
	var found findings
	var differ []planner.Piece
	for _, x := range r.pieces() {
		switch source := r.sources.source(x); {
		case theirs.matches(x, r.hash(x)):
			found.add(source, false)
		case source == registrySource: // other nodes rely on these pieces
			r.exclude(node, sentBadHashes, 0)
			return ztoc.ErrMismatch
		default:
			differ = append(differ, x)
		}
	}
	g, ctx := panics.WithContext(ctx)
	g.SetLimit(repairFetches)
	for _, x := range differ {
		g.Go(func() error { return r.copyPiece(ctx, &found, x, theirs) })
	}
	if err = g.Wait(); err == nil {
		r.report(&found)
	}
	return err
}

// copyPiece replaces a piece by that of a node that has stated its hash.
func (r *repair) copyPiece(ctx context.Context, found *findings, x planner.Piece, from hashes) error {
	_, piece := r.Plan.Range(x)
	p := make([]byte, piece.Len())
	if err := r.readFrom(ctx, r.known(from.node), r.n, p, piece.Start); err != nil {
		return err
	}
	if !from.matches(x, sha256.Sum256(p)) {
		r.exclude(from.node, sentCorrupt, 0)
		return ztoc.ErrMismatch
	}
	return r.replace(found, p, piece.Start, from.node)
}

// rebuild replaces suspect pieces by first-hand copies, or else from the registry. The second attempt spot-checks the
// peers' claims, and the last one trusts no peer.
func (r *repair) rebuild(ctx context.Context) (err error) {
	var claims []hashes
	if r.rebuilds < MaxRepairs {
		if claims, err = r.firstHandClaims(ctx, r.rebuilds > 1); err != nil {
			return err
		}
	}
	var found findings
	var refetch []ztoc.Range
	for _, x := range r.suspects() {
		if i := slices.IndexFunc(claims, func(c hashes) bool { return c.has(x) }); i >= 0 {
			if claims[i].matches(x, r.hash(x)) {
				found.add(r.sources.source(x), false)
				continue
			}
			if r.copyPiece(ctx, &found, x, claims[i]) == nil {
				continue
			}
		}
		_, piece := r.Plan.Range(x)
		if last := len(refetch) - 1; last >= 0 && refetch[last].End == piece.Start && refetch[last].Len() < repairBatch {
			refetch[last].End = piece.End
		} else {
			refetch = append(refetch, piece)
		}
	}
	for _, batch := range refetch {
		p, source, err := r.reference(ctx, batch)
		if err == nil {
			err = r.replace(&found, p, batch.Start, source)
		}
		if err != nil {
			return err
		}
	}
	r.report(&found)
	return nil
}

func (r *repair) pieces() []planner.Piece { return r.Plan.PiecesIn(r.n, r.blob.Whole()) }

// suspects lists the pieces of corrupt spans if an index shows any, and otherwise all.
func (r *repair) suspects() (list []planner.Piece) {
	z, bad := r.badSpans(r.n, r.blob.Whole())
	if len(bad) == 0 {
		return r.pieces()
	}
	for _, i := range bad {
		list = append(list, r.Plan.PiecesIn(r.n, z.Span(i).Blob)...)
	}
	slices.Sort(list)
	return slices.Compact(list)
}

// reference reads a range from the registry, and from peers only if that is impossible.
func (r *repair) reference(ctx context.Context, want ztoc.Range) (p []byte, source int, err error) {
	q := ranges.Request{Digest: r.blob.Ref.Digest, Range: want}
	q.Sources = func(left ztoc.Range) []ranges.Source { return r.router.anyPeer(ctx, r.n, left) }
	if r.Plan.IsSeed {
		r.router.registry.bypassCache(q.Digest)
		q.Sources, q.Fallback = ranges.Fixed(r.router.registry.source(nil)), q.Sources
	}
	p = make([]byte, want.Len())
	firstHand, err := r.client.ReadFull(ctx, q, p)
	if firstHand {
		return p, registrySource, err
	}
	return p, unknownSource, err
}

// replace overwrites whole pieces.
func (r *repair) replace(found *findings, p []byte, off int64, source int) error {
	pieces := r.Plan.PiecesIn(r.n, blob.Extent(p, off))
	for _, x := range pieces {
		_, piece := r.Plan.Range(x)
		found.add(r.sources.source(x), r.hash(x) != sha256.Sum256(p[piece.Start-off:piece.End-off]))
	}
	r.sources.set(unknownSource, pieces...)
	r.blob.Drop(blob.Extent(p, off))
	err := r.chain.Give(r.blob.Ref, p, off)
	if err == nil {
		r.sources.set(source, pieces...)
	}
	return err
}

// findings count the checked and the corrupt pieces of each source.
type findings struct {
	mu               sync.Mutex
	checked, corrupt map[int]int
}

func (f *findings) add(source int, corrupt bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.checked == nil {
		f.checked, f.corrupt = map[int]int{}, map[int]int{}
	}
	if f.checked[source]++; corrupt {
		f.corrupt[source]++
	}
}

// report logs the sources of corrupt pieces. One that also sent valid pieces probably just forwarded them.
func (r *repair) report(f *findings) {
	for source, n := range f.corrupt {
		name := map[int]string{registrySource: "the registry", unknownSource: "unknown"}[source]
		if source >= 0 {
			name = r.Plan.Nodes[source].Name
		}
		attrs := []any{"job", r.Plan.Spec.Job, "layer", r.blob.Ref.Digest, "source", name, "pieces", n, "of", f.checked[source]}
		r.node.Log.Error("replaced corrupt pieces of a layer", attrs...)
		r.node.Log.Audit("wrong-bytes", attrs...)
		r.node.Log.CorruptBytes.Add(float64(int64(n) * r.Plan.PieceSize()))
		if source >= 0 && n == f.checked[source] && n >= faultyPieces {
			r.exclude(source, sentCorrupt, 0)
		}
	}
}
