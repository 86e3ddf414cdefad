package transfer

import (
	"context"
	"io"
	"slices"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/swarm/authz"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/ranges"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/stopwatch"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// ancestryRPC gives a job's seeds the ancestry of each layer, by number. The request is the plan's ID.
var ancestryRPC = peer.Question[string, map[int]cluster.Ancestry]{Name: "Ancestry", MaxAnswer: 8 << 20}

// A follower lets a session fetch through other jobs that began to pull the same layers earlier (see lead.go). The
// job's resolver enters it in the pull directory, so that all its seeds have the same place there.
type follower struct {
	*members
	blobs    []*blob.Handle
	resolver string
	pullID   string
	ancestry func() map[int]cluster.Ancestry // by layer; looked up once
}

func newFollower(m *members, blobs []*blob.Handle, resolver, pullID string) *follower {
	f := &follower{members: m, blobs: blobs, resolver: resolver, pullID: pullID}
	f.ancestry = await.OnceValue(f.lookUp)
	return f
}

func (f *follower) lookUp() map[int]cluster.Ancestry {
	p := f.Plan
	ref, err := origin.ParseReference(p.Spec.Image)
	resolver := p.Host(f.resolver)
	mayBeOneFile := ref.File != "" && len(p.Layers) == 1
	isFollowed := mayBeOneFile || !ref.IsLocal()
	switch {
	case err != nil || !isFollowed || f.node.Gossip() == nil || resolver < 0:
		return nil
	case resolver == p.Me && mayBeOneFile && len(p.Nodes) > 1 && !f.isImageFile(ref): // a directory's token would cost another listing
		return nil
	case resolver == p.Me:
		return f.join(authz.RegistryOf(p.Spec.Image))
	case !slices.Contains(p.Seeds(), p.Me):
		return nil
	}
	ctx, cancel := context.WithTimeout(f.ctx, f.node.Timeout)
	defer cancel()
	found, _ := cluster.Ask(ctx, f.node, p.Nodes[resolver], ancestryRPC, p.ID)
	return found
}

// isImageFile needs the resolved image, which only the resolver has from the start.
func (f *follower) isImageFile(ref origin.Reference) bool {
	encoded, err := f.blobs[0].Bytes(f.blobs[0].Whole())
	if err != nil {
		return false
	}
	img, err := image.DecodeImage(encoded, ref, "")
	return err == nil && !img.IsDirectory()
}

func (f *follower) join(registry string) map[int]cluster.Ancestry {
	numbers := map[ztoc.Digest]int{}
	var keys []ztoc.Digest
	for _, n := range f.Plan.Layers {
		if h := f.blobs[n]; !h.Complete() {
			key := cluster.PullKey(registry, h.Ref.Digest)
			keys, numbers[key] = append(keys, key), n
		}
	}
	found := map[int]cluster.Ancestry{}
	for key, a := range f.node.JoinPulls(f.ctx, &f.client.Contacts, f.pullID, keys) {
		found[numbers[key]] = a
	}
	return found
}

// CheckIsolation finds out whether a job on a single node can reach the peers that it may need, so that its user can be told before
// the start. The first read of missing data would wait for the same search. A job of several nodes finds out from its resolver.
func (s *Session) CheckIsolation(ctx context.Context) {
	wasCached := s.Complete() && s.Progress.FromRegistry.Load() == 0
	if len(s.Plan.Nodes) > 1 || wasCached {
		return
	}
	var earlier []cluster.Pull
	for _, a := range s.follower.ancestry() {
		earlier = append(earlier, a.Earlier...)
	}
	s.node.CheckIsolation(ctx, &s.client.Contacts, earlier)
}

// ExceedsShare reports whether this node has taken noticeably more from the registry than the plan has dealt to it.
func (s *Session) ExceedsShare() bool {
	p := s.Plan
	share := p.OriginBytes + p.Size/50
	for tree := range p.Trees() {
		if p.Root(tree) == p.Me {
			share += p.Bytes(tree)
		}
	}
	return s.Progress.FromRegistry.Load() > share
}

// Isolation returns a sentence for the user if the job cannot reach its peers, and otherwise "".
func (s *Session) Isolation() string {
	return s.node.Isolation(&s.client.Contacts, len(s.Plan.Nodes) == 1)
}

func (v *Service) handleAncestry(_ context.Context, from, plan string) (map[int]cluster.Ancestry, error) {
	s, _ := v.find(plan)
	if s == nil || s.Plan.Host(from) < 0 || s.resolver() != v.Node.Name {
		return nil, peer.ErrNotHere
	}
	return s.follower.ancestry(), nil
}

// timed runs a stopwatch while a reader waits for a source.
func timed(source ranges.Source, watch *stopwatch.Stopwatch) ranges.Source {
	return ranges.Source{Peer: source.Peer, Open: func(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
		watch.Start()
		defer watch.Stop()
		body, err := source.Open(ctx, d, r)
		if err != nil {
			return nil, err
		}
		return timedBody{body, watch}, nil
	}}
}

type timedBody struct {
	io.ReadCloser
	watch *stopwatch.Stopwatch
}

func (b timedBody) Read(p []byte) (int, error) {
	b.watch.Start()
	defer b.watch.Stop()
	return b.ReadCloser.Read(p)
}
