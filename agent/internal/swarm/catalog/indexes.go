package catalog

import (
	"context"
	"slices"

	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

const parallelIndexes = 4

// Indexes implements image.Options.PeerIndexes.
func (s *Search) Indexes(ctx context.Context, img origin.Image, layers []origin.Descriptor) [][]byte {
	defer s.askingPeers()()
	s.Locate(ctx, img, layers)
	s.checkVoters(s.answers)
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

// checkVoters discards the votes of nodes that have not signed their answer.
func (s *Search) checkVoters(answers []answer[inventory]) {
	for _, a := range answers {
		if name, _ := s.c.Node.Client.Signer([]byte(voterStatement), a.value.Voter); name != a.from.Name {
			clear(a.value.Indexes)
		}
	}
}

// elect returns the index of a layer that most nodes have, and those nodes, or none if they are no quorum.
func elect(answers []answer[inventory], layer ztoc.Digest, quorum int) (best ztoc.BlobRef, holders []peer.Host) {
	votes := map[ztoc.BlobRef][]peer.Host{}
	for _, a := range answers {
		if ref, ok := a.value.Indexes[layer]; ok && quorum > 0 {
			votes[ref] = append(votes[ref], a.from)
			if len(votes[ref]) >= max(quorum, len(holders)+1) {
				best, holders = ref, votes[ref]
			}
		}
	}
	return best, holders
}

// elect applies the search's trust rules.
func (s *Search) elect(answers []answer[inventory], layer ztoc.Digest) (ztoc.BlobRef, []peer.Host) {
	best, holders := elect(answers, layer, s.c.Quorum)
	if len(holders) > 0 || !s.trustJob {
		return best, holders
	}
	outside := func(a answer[inventory]) bool { return !s.inJob(a.from.Name) }
	return elect(slices.DeleteFunc(slices.Clone(answers), outside), layer, min(1, s.c.Quorum))
}

func (s *Search) index(ctx context.Context, l origin.Descriptor) []byte {
	ref, holders := s.elect(s.answers, l.Digest)
	if len(holders) == 0 {
		return nil
	}
	cached := layerindex.In(s.c.Cache.Store).Get(l, layerindex.Trusted, layerindex.Content(ref.Digest))
	if ztoc.DigestOf(cached) == ref.Digest {
		return cached // from an earlier job on this node
	}
	return s.downloadAny(ctx, holders, indexRequest{Layer: l.Ref()}, ref)
}

// downloadAny returns the index or the file digests that q asks for from the first holder that delivers them, or nil.
func (s *Search) downloadAny(ctx context.Context, holders []peer.Host, q indexRequest, want ztoc.BlobRef) []byte {
	if want.Size > min(planner.MaxSmall, q.Layer.Size+16<<20) {
		return nil
	}
	for _, h := range holders[:min(len(holders), perKey)] {
		b, err := s.download(ctx, h, q, want)
		if err == nil {
			return b
		}
		s.c.Node.Log.Info("cannot get a layer index from a peer", "host", h.Name, "layer", q.Layer.Digest, "cause", err)
	}
	return nil
}

func (s *Search) download(ctx context.Context, from peer.Host, q indexRequest, want ztoc.BlobRef) (all []byte, _ error) {
	for q.Token = s.token; q.Offset < want.Size; q.Offset += indexChunk {
		b, err := cluster.Ask(ctx, s.c.Node, from, readIndexRPC, q)
		if err != nil {
			return nil, err
		}
		all = append(all, b...)
	}
	if ztoc.DigestOf(all) != want.Digest {
		return nil, peer.ErrWrong
	}
	return all, nil
}
