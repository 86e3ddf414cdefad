package catalog

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/index/reuse"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// versionsRPC asks which images of a repository a node has. The answer has digests only, which grant no access, and is
// only a hint.
var versionsRPC = peer.Question[versionsRequest, []reuse.Version]{Name: "Versions", MaxAnswer: 4 << 20}

type versionsRequest struct {
	Ref      string `json:"ref"` // any image of the repository
	Platform string `json:"platform,omitempty"`
}

func repositoryKey(ref origin.Reference) ztoc.Digest {
	return ztoc.DigestOf([]byte("repository " + ref.Name()))
}

func digestsKey(layer ztoc.Digest) ztoc.Digest { return ztoc.DigestOf([]byte("file digests " + layer)) }

func (c *Catalog) versions(ref origin.Reference, platform string) []reuse.Version {
	st := c.Cache.Store
	return reuse.Cached(st, ref, "", func(d ztoc.Digest) (origin.Image, error) { return image.Cached(st, ref.WithDigest(d), platform) })
}

func (c *Catalog) handleVersions(_ context.Context, _ string, q versionsRequest) ([]reuse.Version, error) {
	ref, err := origin.ParseReference(q.Ref)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", peer.ErrProtocol, err)
	}
	return c.versions(ref, q.Platform), nil
}

// Versions asks this node, the job's and some others what they have of ref's repository. With patient, it waits for the
// job's nodes as long as for holders.
func (s *Search) Versions(ctx context.Context, ref origin.Reference, patient bool) reuse.Nodes {
	nodes := reuse.Nodes{{Name: s.c.Node.Name, InJob: true, Versions: s.c.versions(ref, s.job.Platform)}}
	holders, guesses := s.holders(ctx, perKey, repositoryKey(ref)), s.job.Hosts
	if patient {
		holders, guesses = slices.Concat(guesses, holders), nil
	}
	for _, a := range pollWith(ctx, s, holders, guesses, func(ctx context.Context, h peer.Host) ([]reuse.Version, error) {
		return cluster.Ask(ctx, s.c.Node, h, versionsRPC, versionsRequest{ref.String(), s.job.Platform})
	}) {
		invalid := func(v reuse.Version) bool { _, err := ztoc.ParseDigest(string(v.Digest)); return err != nil }
		nodes = append(nodes, reuse.Node{Name: a.from.Name, InJob: s.inJob(a.from.Name), Versions: slices.DeleteFunc(a.value, invalid)})
	}
	return nodes
}

func (s *Search) inJob(node string) bool {
	return slices.ContainsFunc(s.job.Hosts, func(h peer.Host) bool { return h.Name == node })
}

// Digests returns the encoded file digests that peers have computed of some of an image's layers. They need the same
// quorum as an index.
func (s *Search) Digests(ctx context.Context, img origin.Image, layers []ztoc.BlobRef) map[ztoc.Digest][]byte {
	var keys []ztoc.Digest
	for _, l := range layers {
		keys = append(keys, digestsKey(l.Digest))
	}
	answers := s.inventory(ctx, img, keys, inventoryRequest{Layers: layers, Digests: true})
	for i := range answers { // they are elected like indexes
		answers[i].value.Indexes = answers[i].value.Digests
	}
	s.checkVoters(answers)
	found := map[ztoc.Digest][]byte{}
	for _, l := range layers {
		ref, holders := s.elect(answers, l.Digest)
		found[l.Digest] = s.downloadAny(ctx, holders, indexRequest{Layer: l, Digests: true}, ref)
	}
	return found
}

// Holds reports whether Locate found a node that has all of a layer, and will serve it to this job.
func (s *Search) Holds(layer ztoc.Digest) bool {
	return slices.ContainsFunc(s.answers, func(a answer[inventory]) bool { return slices.Contains(a.value.Complete, layer) })
}

// ownDigests returns the file digests that this node has computed of a layer, or nil.
func (c *Catalog) ownDigests(layer ztoc.Digest) []byte {
	return layerindex.In(c.Cache.Store).Digests(layer, layerindex.Trusted)
}

// repositoryKeys lists the directory keys of the repositories in which a cached image was opened.
func repositoryKeys(references ...string) (keys []ztoc.Digest) {
	for _, name := range references {
		if ref, err := origin.ParseReference(name); err == nil && !ref.IsLocal() {
			keys = append(keys, repositoryKey(ref))
		}
	}
	slices.SortFunc(keys, cmp.Compare)
	return slices.Compact(keys)
}
