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

// Cluster returns the status of the given nodes, each "name" or "name=address:port". By default it lists this
// node and all current and recent members, sorted by name.
func (m *Monitor) Cluster(ctx context.Context, hosts []string) []control.NodeStatus {
	m.mu.Lock()
	m.forgetDeparted()
	known := maps.Clone(m.nodes)
	m.mu.Unlock()
	if len(hosts) == 0 {
		known[m.cfg.Node.Name] = node{}
		hosts = slices.Sorted(maps.Keys(known))
	}
	return cluster.FanOut(hosts, parallel, func(host string) control.NodeStatus {
		name, addr, _ := strings.Cut(host, "=")
		return m.status(ctx, peer.Host{Name: name, Addr: addr}, known[name])
	})
}

func (m *Monitor) status(ctx context.Context, h peer.Host, known node) control.NodeStatus {
	if h.Name == m.cfg.Node.Name {
		return m.Local()
	}
	h.Addr = cmp.Or(h.Addr, known.addr)
	s, err := m.request(ctx, h)
	switch skew := time.Until(s.Time).Round(time.Second); {
	case errors.Is(err, peer.ErrUnknown):
		s = control.NodeStatus{State: control.NodeUnknown, Problems: []string{"agent too old to report its status"}}
	case err != nil:
		s = control.NodeStatus{State: control.NodeUnreachable, Problems: []string{err.Error()}}
	case skew.Abs() > maxSkew:
		s.Problems = append(s.Problems, fmt.Sprintf("clock differs from %s by %v", m.cfg.Node.Name, skew))
	}
	if !known.departed.IsZero() {
		s.Problems = append(s.Problems, fmt.Sprintf("left gossip %v ago", time.Since(known.departed).Round(time.Second)))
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
