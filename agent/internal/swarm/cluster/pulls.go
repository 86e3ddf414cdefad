package cluster

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/internal/memo"
	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// Separate jobs that pull the same blob at about the same time find each other in the pull directory. The nodes that
// keep a key's holders also note the order in which its pulls arrive, and arrange them in a tree.
//
// A new pull asks those nodes in rendezvous order, and stops at the first that knows an earlier pull. That order is
// the same on all nodes, even while they know different members. A pull's ancestors have therefore either arrived
// earlier at the same node or gone on to a later one, and waits cannot form a cycle.
//
// While many nodes join, two of them may have no such node in common. A pull that has found nothing therefore ends at
// the agent that has run longest, under a key of its own so that this is always the last step.
var joinRPC = peer.Question[joinRequest, map[ztoc.Digest]Ancestry]{Name: "JoinPulls", MaxAsk: 1 << 20, MaxAnswer: 8 << 20}

const (
	pullFanOut  = 2
	maxPullKeys = 1 << 14
)

// A Pull is a download in progress on a node.
type Pull struct {
	Node peer.Host `json:"node"`
	ID   string    `json:"id"`
}

// An Ancestry is a pull's place in the tree of one key.
type Ancestry struct {
	Earlier  []Pull `json:"earlier,omitempty"` // to fetch from, best first
	Position int    `json:"position,omitempty"`
}

type joinRequest struct {
	Addr string        `json:"addr"`
	ID   string        `json:"id"`
	Keys []ztoc.Digest `json:"keys"`
}

// PullKey is a blob's key in the pull directory. It includes the registry, whose consent is what lets one pull read
// another's bytes.
func PullKey(registry string, blob ztoc.Digest) ztoc.Digest {
	return ztoc.DigestOf([]byte("pull " + registry + " " + string(blob)))
}

// JoinPulls enters a pull in the directory, and returns its ancestry for each key that has earlier pulls. Every pull
// needs an ID of its own. It records in c which nodes it could reach.
func (n *Node) JoinPulls(ctx context.Context, c *Contacts, id string, keys []ztoc.Digest) map[ztoc.Digest]Ancestry {
	found, steps := map[ztoc.Digest]Ancestry{}, map[ztoc.Digest][]joinStep{}
	oldest := n.oldest()
	for _, key := range keys {
		for _, h := range n.Owners(string(key), peer.DirectoryHosts, func(string) bool { return true }) {
			steps[key] = append(steps[key], joinStep{h, key})
		}
		if oldest.Name != "" {
			steps[key] = append(steps[key], joinStep{oldest, ztoc.DigestOf([]byte("root " + key))})
		}
	}
	unresponsive := n.Health.Scope()
	for round := range peer.DirectoryHosts + 1 {
		batches := map[peer.Host][]ztoc.Digest{}
		for key, list := range steps {
			if round >= len(list) {
				delete(steps, key)
			} else if step := list[round]; !unresponsive.Is(step.at.Name, Unresponsive) {
				batches[step.at] = append(batches[step.at], step.key)
			}
		}
		hosts := slices.Collect(maps.Keys(batches))
		answers := FanOut(hosts, 16, func(h peer.Host) map[ztoc.Digest]Ancestry {
			answer, err := n.joinAt(ctx, h, joinRequest{n.Self().Addr, id, batches[h]})
			if err != nil {
				n.Log.Info("cannot look up concurrent pulls", "host", h.Name, "cause", err)
				unresponsive.Mark(h.Name, Unresponsive)
			}
			n.noteAnswer(c, h.Name, err)
			return answer
		})
		for key, list := range steps {
			step := list[round]
			if i := slices.Index(hosts, step.at); i >= 0 && len(answers[i][step.key].Earlier) > 0 {
				found[key] = answers[i][step.key]
				delete(steps, key)
			}
		}
	}
	return found
}

// A joinStep enters a pull at one node.
type joinStep struct {
	at  peer.Host
	key ztoc.Digest
}

func (n *Node) joinAt(ctx context.Context, h peer.Host, q joinRequest) (map[ztoc.Digest]Ancestry, error) {
	if h.Name == n.Name {
		return n.handleJoin(ctx, n.Name, q)
	}
	ctx, cancel := context.WithTimeout(ctx, n.Timeouts().Pulls())
	defer cancel()
	return Ask(ctx, n, h, joinRPC, q)
}

func (n *Node) handleJoin(_ context.Context, from string, q joinRequest) (map[ztoc.Digest]Ancestry, error) {
	if len(q.Addr) > peer.MaxName || len(q.ID) > peer.MaxPlanID {
		return nil, fmt.Errorf("%w: address or ID of a pull", peer.ErrProtocol)
	}
	members, answer := n.Members(), map[ztoc.Digest]Ancestry{}
	alive := func(name string) bool { return find(members, name).Name != "" }
	for _, key := range q.Keys {
		if _, err := ztoc.ParseDigest(string(key)); err != nil {
			return nil, fmt.Errorf("%w: %w", peer.ErrProtocol, err)
		}
		answer[key] = n.pulls.join(key, Pull{peer.Host{Name: from, Addr: q.Addr}, q.ID}, alive)
	}
	return answer, nil
}

// A pullTable is a node's part of the pull directory.
type pullTable struct {
	mu      sync.Mutex
	batches memo.Map[ztoc.Digest, *batch]
}

// A batch is a tree of pulls, stored as a heap in the order of arrival.
type batch struct {
	began time.Time
	pulls []Pull
}

func (t *pullTable) join(key ztoc.Digest, p Pull, alive func(node string) bool) (a Ancestry) {
	t.mu.Lock()
	defer t.mu.Unlock()
	b, _ := t.batches.Get(key)
	if b != nil {
		a.Position = len(b.pulls)
		a.Earlier = b.ancestors(a.Position)
	}
	if b == nil || time.Since(b.began) > policy.PullBatch || len(b.pulls) >= planner.MaxHosts {
		b, a.Position = &batch{began: time.Now()}, 0
		a.Earlier = slices.DeleteFunc(a.Earlier, func(old Pull) bool { return !alive(old.Node.Name) })
	}
	b.pulls = append(b.pulls, p)
	t.batches.Put(key, b, policy.PullTTL)
	return a
}

// ancestors lists the parent and the grandparent of position k, and then its predecessor. If the first two are gone,
// only one of their orphans then turns to the registry.
func (b *batch) ancestors(k int) (list []Pull) {
	parent := (k - 1) / pullFanOut
	for _, i := range []int{parent, (parent - 1) / pullFanOut, k - 1} {
		if !slices.Contains(list, b.pulls[i]) {
			list = append(list, b.pulls[i])
		}
	}
	return list
}
