package transfer

import (
	"cmp"
	"context"
	"slices"
	"sync"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/internal/cluster"
	"github.com/muster-hpc/muster/agent/internal/ranges"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// crowd is the position among concurrent pulls from which a pull prefers its ancestors to holders, which would
// otherwise serve every node of a large batch themselves.
const crowd = 16

// ancestryRPC gives a job's seeds the ancestry of each layer, by number. The request is the plan's ID.
var ancestryRPC = peer.Question[string, map[int]cluster.Ancestry]{Name: "Ancestry", MaxAnswer: 8 << 20}

// A follower lets a session fetch through other jobs that began to pull the same layers earlier (see lead.go). The
// job's resolver enters it in the pull directory, so that all its seeds have the same place there.
type follower struct {
	s        *Session
	ancestry func() map[int]cluster.Ancestry // by layer; looked up once
}

func newFollower(s *Session) *follower {
	f := &follower{s: s}
	f.ancestry = sync.OnceValue(f.lookUp)
	return f
}

func (f *follower) lookUp() map[int]cluster.Ancestry {
	s, p := f.s, f.s.Plan
	ref, err := origin.ParseReference(p.Spec.Image)
	resolver := p.Host(s.resolver())
	switch {
	case err != nil || ref.IsLocal() || s.node.Gossip() == nil || resolver < 0:
		return nil
	case resolver == p.Me:
		return f.join(ref.Registry)
	case !slices.Contains(p.Seeds(), p.Me):
		return nil
	}
	ctx, cancel := context.WithTimeout(s.ctx, s.node.Timeout)
	defer cancel()
	found, _ := cluster.Ask(ctx, s.node, p.Nodes[resolver], ancestryRPC, p.ID)
	return found
}

func (f *follower) join(registry string) map[int]cluster.Ancestry {
	s, numbers := f.s, map[ztoc.Digest]int{}
	var keys []ztoc.Digest
	for _, n := range s.Plan.Layers {
		if h := s.Blobs[n]; !h.Complete() {
			key := cluster.PullKey(registry, h.Ref.Digest)
			keys, numbers[key] = append(keys, key), n
		}
	}
	found := map[int]cluster.Ancestry{}
	for key, a := range s.node.JoinPulls(s.ctx, s.pullID, keys) {
		found[numbers[key]] = a
	}
	return found
}

func (v *Service) handleAncestry(_ context.Context, from, plan string) (map[int]cluster.Ancestry, error) {
	s, _ := v.find(plan)
	if s == nil || s.Plan.Host(from) < 0 || s.resolver() != v.Node.Name {
		return nil, peer.ErrNotHere
	}
	return s.follower.ancestry(), nil
}

// sources lists the earlier pulls of layer n, and reports whether to prefer them to holders.
func (f *follower) sources(ctx context.Context, n int, r ztoc.Range) (list []ranges.Source, preferred bool) {
	s, a := f.s, f.ancestry()[n]
	urgent := fetch.Priority(ctx) == ztoc.Demand
	background := !s.inStartupSet(n, r) && s.Background()
	needed := func() float64 { // as for a parent that keeps up
		if background && !urgent {
			return minBackgroundRate
		}
		return cmp.Or(s.registry.link.Rate(r.Len())/2, minKeepUpRate)
	}
	for _, p := range a.Earlier {
		m := s.meter(route{Host: p.Node, urgent: urgent, pull: true})
		switch {
		case p.Node.Name == s.node.Name:
			list = append(list, s.svc.localPull(p.ID))
		case slices.Contains(s.holders()[s.Blobs[n].Ref.Digest], p.Node): // measured as a holder, with its budget's delays
		case m.below(needed) || s.client.Health.Is(p.Node.Name, cluster.Unresponsive, cluster.Excluded, cluster.Quarantined):
		case urgent: // not metered: the time is mostly the registry's
			list = append(list, s.svc.relay(s.guest.pull(p, false)))
		default:
			list = append(list, metered(s.guest.pull(p, background), m, needed))
		}
	}
	return list, a.Position >= crowd
}
