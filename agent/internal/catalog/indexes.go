package catalog

import (
	"context"

	"github.com/muster-hpc/muster/agent/internal/cluster"
	"github.com/muster-hpc/muster/agent/internal/layerindex"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

const parallelIndexes = 4

// Indexes implements image.Options.PeerIndexes.
func (s *Search) Indexes(ctx context.Context, img origin.Image, layers []origin.Descriptor) [][]byte {
	s.Locate(ctx, img, layers)
	for _, a := range s.answers {
		if name, _ := s.c.Node.Client.Signer([]byte(voterStatement), a.value.Voter); name != a.from.Name {
			clear(a.value.Indexes)
		}
	}
	indexes := cluster.FanOut(layers, parallelIndexes, func(l origin.Descriptor) []byte { return s.index(ctx, l) })
	for _, packed := range indexes {
		if packed != nil {
			s.confirmed = append(s.confirmed, ztoc.DigestOf(packed))
		}
	}
	return indexes
}

// Confirmed lists the digests of the indexes that had a quorum.
func (s *Search) Confirmed() []ztoc.Digest { return s.confirmed }

// elect returns the index of a layer that most nodes have, and those nodes, or none if they are no quorum.
func elect(answers []answer[inventory], layer ztoc.Digest, quorum int) (best ztoc.BlobRef, holders []peer.Host) {
	votes := map[ztoc.BlobRef][]peer.Host{}
	for _, a := range answers {
		if ref, ok := a.value.Indexes[layer]; ok && quorum > 0 {
			if votes[ref] = append(votes[ref], a.from); len(votes[ref]) >= max(quorum, len(holders)+1) {
				best, holders = ref, votes[ref]
			}
		}
	}
	return best, holders
}

func (s *Search) index(ctx context.Context, l origin.Descriptor) []byte {
	ref, holders := elect(s.answers, l.Digest, s.c.Quorum)
	if len(holders) == 0 || ref.Size > min(planner.MaxSmall, l.Size+16<<20) {
		return nil
	}
	cached := layerindex.In(s.c.Cache.Store).Get(l, layerindex.Trusted, layerindex.Content(ref.Digest))
	if ztoc.DigestOf(cached) == ref.Digest {
		return cached // from an earlier job on this node
	}
	for _, h := range holders[:min(len(holders), perKey)] {
		packed, err := s.download(ctx, h, l.Ref(), ref)
		if err == nil {
			return packed
		}
		s.c.Node.Log.Info("cannot get a layer index from a peer", "host", h.Name, "layer", l.Digest, "cause", err)
	}
	return nil
}

func (s *Search) download(ctx context.Context, from peer.Host, layer, index ztoc.BlobRef) (packed []byte, _ error) {
	for off := int64(0); off < index.Size; off += indexChunk {
		b, err := cluster.Ask(ctx, s.c.Node, from, readIndexRPC, indexRequest{layer, off, s.token})
		if err != nil {
			return nil, err
		}
		packed = append(packed, b...)
	}
	if ztoc.DigestOf(packed) != index.Digest {
		return nil, peer.ErrWrong
	}
	return packed, nil
}
