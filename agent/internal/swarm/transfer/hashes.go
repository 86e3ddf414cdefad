package transfer

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"math/rand/v2"
	"slices"

	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
)

const (
	hashFanOut    = 16
	spotCheckSize = 4 << 10
)

// hashesRPC returns the concatenated SHA-256 of a layer's pieces, with zeros for those not known to be valid.
var hashesRPC = peer.Question[hashesRequest, []byte]{Name: "Sums", MaxAnswer: 64 << 20}

type hashesRequest struct {
	Plan      string `json:"plan"`
	Blob      int    `json:"blob"`
	FirstHand bool   `json:"some,omitempty"` // if the layer is not verified, hash the pieces from the registry
}

type pieceHash = [sha256.Size]byte // zero: unknown

// hashes is one node's response to hashesRPC.
type hashes struct {
	node  int
	first planner.Piece
	sums  []byte
}

func (h hashes) of(x planner.Piece) pieceHash { return pieceHash(h.sums[int(x-h.first)*sha256.Size:]) }

func (h hashes) has(x planner.Piece) bool { return h.of(x) != pieceHash{} }

func (h hashes) matches(x planner.Piece, sum pieceHash) bool { return h.has(x) && h.of(x) == sum }

func (v *Service) handleHashes(ctx context.Context, from string, q hashesRequest) ([]byte, error) {
	s, err := v.findFor(ctx, from, q.Plan, q.Blob)
	if err != nil {
		return nil, err
	}
	r := s.repairs[q.Blob]
	switch {
	case r.blob.Verified():
		return r.verifiedHashes()
	case q.FirstHand:
		return r.localHashes(true).sums, nil
	case s.seeding.forwards():
		return nil, peer.ErrBusy // it will be verified later
	}
	return nil, peer.ErrNotHere
}

func (r *repair) hash(x planner.Piece) (sum pieceHash) {
	_, piece := r.Plan.Range(x)
	if p, err := r.blob.Bytes(piece); err == nil {
		sum = sha256.Sum256(p)
	}
	return sum
}

func (r *repair) localHashes(firstHandOnly bool) hashes {
	h := hashes{node: r.Plan.Me}
	h.first, _ = r.Plan.BlobPieces(r.n)
	for _, x := range r.pieces() {
		var sum pieceHash
		if !firstHandOnly || r.sources.source(x) == registrySource {
			sum = r.hash(x)
		}
		h.sums = append(h.sums, sum[:]...)
	}
	return h
}

func (r *repair) verifiedHashes() ([]byte, error) {
	r.hashing.Lock()
	defer r.hashing.Unlock()
	if r.verified.sums == nil {
		h := r.localHashes(false)
		if slices.ContainsFunc(r.pieces(), func(x planner.Piece) bool { return !h.has(x) }) {
			return nil, store.ErrAbsent
		}
		r.verified = h
	}
	return r.verified.sums, nil
}

func (r *repair) askHashes(ctx context.Context, node int, firstHand bool) (hashes, error) {
	ctx, cancel := context.WithTimeout(ctx, r.node.Timeouts().Hashes(r.blob.Ref.Size))
	defer cancel()
	first, end := r.Plan.BlobPieces(r.n)
	sums, err := peer.Ask(ctx, r.node.Client, r.Plan.Nodes[node], hashesRPC, hashesRequest{r.Plan.ID, r.n, firstHand})
	if err != nil || len(sums) != int(end-first)*sha256.Size {
		return hashes{}, cmp.Or(err, peer.ErrProtocol)
	}
	return hashes{node, first, sums}, nil
}

// firstHandClaims collects the hashes of first-hand pieces from all seeds and backup seeds, this node's first. The
// registry settles conflicts. With spotCheck, each claim must also agree with the registry at a random place.
func (r *repair) firstHandClaims(ctx context.Context, spotCheck bool) ([]hashes, error) {
	p := r.Plan
	nodes := p.Seeds()
	for t := range p.Trees() {
		nodes = append(nodes, p.Deputies(t)...)
	}
	claims := cluster.FanOut(distinct(nodes), hashFanOut, func(i int) (h hashes) {
		if i != p.Me {
			h, _ = r.askHashes(ctx, i, true)
		}
		return h
	})
	claims = slices.DeleteFunc(slices.Insert(claims, 0, r.localHashes(true)), func(c hashes) bool { return c.sums == nil })
	discard := func(judge int, wrong func(hashes) bool) {
		for _, c := range claims {
			if wrong(c) && judge == registrySource && c.node != p.Me {
				r.exclude(c.node, sentBadHashes, 0)
			}
		}
		claims = slices.DeleteFunc(claims, wrong)
	}
	for _, x := range r.pieces() {
		var sum pieceHash
		for _, c := range claims {
			sum = cmp.Or(sum, c.of(x))
		}
		if differs := func(c hashes) bool { return c.has(x) && c.of(x) != sum }; slices.ContainsFunc(claims, differs) {
			_, piece := p.Range(x)
			b, source, err := r.reference(ctx, piece)
			if err != nil {
				return nil, err
			}
			sum = sha256.Sum256(b)
			discard(source, differs)
		}
	}
	if !spotCheck {
		return claims, nil
	}
	local := r.localHashes(false)
	for _, c := range slices.Clone(claims) {
		shared := slices.DeleteFunc(r.pieces(), func(x planner.Piece) bool { return !c.matches(x, local.of(x)) })
		if len(shared) == 0 {
			continue
		}
		x := shared[rand.IntN(len(shared))]
		_, spot := p.Range(x)
		if spot.Len() > spotCheckSize {
			spot.Start += rand.N(spot.Len() - spotCheckSize)
			spot.End = spot.Start + spotCheckSize
		}
		theirs, source, err := r.reference(ctx, spot)
		if err != nil {
			return nil, err
		}
		if ours, err := r.blob.Bytes(spot); err != nil || !bytes.Equal(ours, theirs) {
			discard(source, func(c hashes) bool { return c.matches(x, local.of(x)) })
		}
	}
	return claims, nil
}
