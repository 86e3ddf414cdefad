package monitor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/peer"
)

const (
	nodeTimeout = 5 * time.Second
	parallel    = 128
	maxSkew     = time.Minute
	// keepDeparted is how long a node stays listed after gossip has dropped it: those are the nodes to look at.
	keepDeparted = 24 * time.Hour
)

var statusRPC = peer.Question[struct{}, control.NodeStatus]{Name: "NodeStatus"}

// A node is what gossip last reported about an agent.
type node struct {
	addr, version string
	departed      time.Time // zero while it is a member
}

func (n node) departure() string {
	ago := time.Since(n.departed).Round(time.Second)
	if n.addr == "" { // from Config.LastSeen, which is saved only now and then
		return fmt.Sprintf("left gossip at most %v ago", ago)
	}
	return fmt.Sprintf("left gossip %v ago", ago)
}

// Watch follows the membership of the cluster for the life of the roster.
func (m *Monitor) Watch(r *peer.Roster) {
	r.Watch(m.observe)
	for _, member := range r.Members() {
		m.observe(peer.MemberEvent{Kind: peer.Joined, Member: member})
	}
}

func (m *Monitor) observe(e peer.MemberEvent) {
	m.mu.Lock()
	defer m.mu.Unlock()
	n := node{addr: e.Member.Data.String(), version: e.Member.Version}
	if e.Kind == peer.Left {
		n.departed = time.Now()
		m.forgetDeparted()
	}
	m.nodes[e.Member.Name] = n
}

// forgetDeparted requires m.mu.
func (m *Monitor) forgetDeparted() {
	maps.DeleteFunc(m.nodes, func(_ string, n node) bool {
		return !n.departed.IsZero() && time.Since(n.departed) > keepDeparted
	})
}

// known returns the current and recent members, and those earlier ones that are among expected.
func (m *Monitor) known(expected []string) map[string]node {
	m.mu.Lock()
	m.forgetDeparted()
	known := maps.Clone(m.nodes)
	m.mu.Unlock()
	known[m.cfg.Node.Name] = node{}
	if m.cfg.LastSeen == nil {
		return known
	}
	for name, at := range m.cfg.LastSeen() {
		if _, isKnown := known[name]; isKnown {
			continue
		}
		if time.Since(at) < keepDeparted || slices.Contains(expected, name) {
			known[name] = node{departed: at}
		}
	}
	return known
}

// Hosts returns the given nodes, each "name" or "name=address:port". By default it returns the known ones, sorted by name. expected are
// the scheduler's nodes. A node's address may be empty.
func (m *Monitor) Hosts(names, expected []string) (hosts []peer.Host) {
	known := m.known(expected)
	if len(names) == 0 {
		names = slices.Sorted(maps.Keys(known))
	}
	for _, host := range names {
		name, addr, _ := strings.Cut(host, "=")
		hosts = append(hosts, peer.Host{Name: name, Addr: cmp.Or(addr, known[name].addr)})
	}
	return hosts
}

// Cluster returns the status of the nodes that Hosts returns.
func (m *Monitor) Cluster(ctx context.Context, names []string, expected ...string) []control.NodeStatus {
	known := m.known(expected)
	nodes := cluster.FanOut(m.Hosts(names, expected), parallel, func(h peer.Host) control.NodeStatus { return m.status(ctx, h, known[h.Name]) })
	m.noteMissingPolicies(nodes)
	return nodes
}

// noteMissingPolicies adds a problem to the agents without a policy if another has one, because any node may decide for a job.
func (m *Monitor) noteMissingPolicies(nodes []control.NodeStatus) {
	all := append([]control.NodeStatus{{Host: m.cfg.Node.Name, HasPolicy: m.cfg.Load().HasPolicy}}, nodes...)
	model := slices.IndexFunc(all, func(s control.NodeStatus) bool { return s.HasPolicy })
	for i, s := range nodes {
		if model >= 0 && !s.HasPolicy && s.State != control.NodeUnreachable {
			nodes[i].Problems = append(s.Problems, "no policy.command, unlike "+all[model].Host)
		}
	}
}

func (m *Monitor) status(ctx context.Context, h peer.Host, known node) control.NodeStatus {
	if h.Name == m.cfg.Node.Name {
		return m.Local()
	}
	s, err := m.request(ctx, h)
	switch skew := time.Until(s.Time).Round(time.Second); {
	case errors.Is(err, peer.ErrUnknown):
		s = control.NodeStatus{State: control.NodeUnknown, Problems: []string{"agent too old to report its status"}}
	case err != nil:
		s = control.NodeStatus{State: control.NodeUnreachable, Problems: []string{err.Error()}}
	case skew.Abs() > maxSkew:
		s.Problems = append(s.Problems, fmt.Sprintf("clock differs from %s by %v", m.cfg.Node.Name, skew))
	}
	isRejoining := err == nil && known.addr == "" && time.Since(m.began) < recent // this agent has restarted
	if !known.departed.IsZero() && !isRejoining {
		s.Problems = append(s.Problems, known.departure())
	}
	s.Host, s.Version = h.Name, cmp.Or(s.Version, known.version)
	return s
}

func (m *Monitor) request(ctx context.Context, h peer.Host) (s control.NodeStatus, err error) {
	ctx, cancel := context.WithTimeout(ctx, nodeTimeout)
	defer cancel()
	if h.Addr == "" {
		if h, err = m.cfg.Node.Lookup(ctx, h.Name); err != nil {
			return s, err
		}
	}
	return peer.Ask(ctx, m.cfg.Node.Client, h, statusRPC, struct{}{})
}
