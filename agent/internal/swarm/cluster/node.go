// Package cluster is this node's view of its peers: membership, addresses, health, and which of them cache a blob.
// Staging never depends on gossip; without it, nodes are found by DNS and no outside holders are known.
package cluster

import (
	"cmp"
	"context"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/internal/memo"
	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/agent/internal/swarm/telemetry"
	"github.com/muster-hpc/muster/internal/panics"
	"github.com/muster-hpc/muster/peer"
)

// Options describe the local node.
type Options struct {
	Name      string
	Client    *peer.Client
	Server    *peer.Server // where packages register their RPC handlers
	Log       *telemetry.Log
	Timeout   time.Duration          // of a short RPC
	Port      int                    // of peers that are found by DNS
	Networks  []netip.Prefix         // acceptable results of DNS look-ups; empty: all. Move changes it
	Seed      func(name string) bool // which nodes can reach registries
	Scheduler func(name string) bool // which nodes run the scheduler's controller
}

// A Node is the local member of the cluster.
type Node struct {
	Options
	Health   Health // the node-wide scope
	Measured Measurements
	IsTask   bool // it belongs to a job without agents; set before Listen

	dns      memo.Flight[string, string]
	lookupIP func(ctx context.Context, network, host string) ([]netip.Addr, error)
	holders  *peer.HolderTable
	assumed  atomic.Pointer[BlobHolders] // see AssumeHolders
	pulls    pullTable
	announce chan struct{} // pending request for an early announcement

	mu      sync.Mutex
	addr    string       // the advertised one
	listens []string     // all of them
	gossip  *peer.Gossip // nil: none
	members []peer.Host  // cached; nil after a change
	first   peer.Member  // of members, the one whose agent started first
}

// New registers the RPCs of the holder and pull directories.
func New(o Options) *Node {
	n := &Node{Options: o, holders: peer.NewHolderTable(0), announce: make(chan struct{}, 1)}
	o.Client.UseStarvation(n.Measured.observe)
	n.lookupIP = net.DefaultResolver.LookupNetIP
	peer.Handle(o.Server, peer.Holders, n.holders.Find)
	peer.Handle(o.Server, peer.Announce, n.holders.Announce)
	n.pulls.batches.Size = maxPullKeys
	peer.Handle(o.Server, joinRPC, n.handleJoin)
	return n
}

// Listen accepts peers at addr. The first address is the advertised one.
func (n *Node) Listen(addr string) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	at, err := n.Server.Listen(addr)
	if err == nil {
		n.addr, n.listens = cmp.Or(n.addr, at), append(n.listens, at)
	}
	return err
}

// Self is this node's name and advertised address.
func (n *Node) Self() peer.Host {
	n.mu.Lock()
	defer n.mu.Unlock()
	return peer.Host{Name: n.Name, Addr: n.addr}
}

// Timeouts returns the timeouts that follow from Options.Timeout.
func (n *Node) Timeouts() policy.Timeouts { return policy.Timeouts(n.Timeout) }

// IsSeed reports whether this node can reach registries.
func (n *Node) IsSeed() bool { return n.Seed(n.Name) }

// Close stops gossip and closes all peer connections.
func (n *Node) Close() {
	if g := n.Gossip(); g != nil {
		_ = g.Close()
	}
	_ = n.Client.Close()
	_ = n.Server.Close()
	n.dns.Close()
}

// Call makes an RPC with the node's short timeout.
func Call[Q, A any](ctx context.Context, n *Node, to peer.Host, rpc peer.Question[Q, A], q Q) (A, error) {
	ctx, cancel := context.WithTimeout(ctx, n.Timeout)
	defer cancel()
	to, unknown := n.dialable(ctx, to)
	if unknown != nil {
		return *new(A), unknown
	}
	return peer.Ask(ctx, n.Client, to, rpc, q)
}

// FanOut calls f for every target, at most limit at a time, and returns the results in the targets' order.
func FanOut[T, R any](targets []T, limit int, f func(T) R) []R {
	results := make([]R, len(targets))
	g := panics.NewGroup()
	g.SetLimit(limit)
	for i, t := range targets {
		g.Go(func() error { results[i] = f(t); return nil })
	}
	if err := g.Wait(); err != nil {
		panic(err) // continues the panic in the goroutine of the request
	}
	return results
}
