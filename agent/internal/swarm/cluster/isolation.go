package cluster

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"sync/atomic"
	"syscall"

	"github.com/muster-hpc/muster/internal/firewall"
	"github.com/muster-hpc/muster/peer"
)

// IsUnreachable reports whether a request to a peer has failed as it does behind a firewall. A refused connection counts only for a
// member, because a node without an agent refuses too.
func (n *Node) IsUnreachable(name string, err error) bool {
	isRejected := errors.Is(err, syscall.ECONNREFUSED) && find(n.Members(), name).Name != ""
	return isRejected || firewall.IsBlocked(err)
}

// CannotReach is the sentence for the user of a job that does not share its download with a node.
func (n *Node) CannotReach(name string) string {
	if n.IsTask {
		return firewall.BetweenTasks(n.Name, name)
	}
	return fmt.Sprintf("the agent on %s cannot reach the one on %s, so each may download the image; "+
		"unless that agent is stopped, or it or its link is overloaded, ask the administrator to run 'muster doctor' and to allow TCP port %d between the nodes",
		n.Name, name, n.Port)
}

// Contacts are what one job has learned from its requests to peers. Jobs do not share them, because a firewall may be gone by the next
// start. The zero value is ready to use.
type Contacts struct {
	unreachable atomic.Pointer[string]
	reached     atomic.Bool // a peer has answered, and no connection for data has failed since
}

// Isolation returns a sentence if a job cannot reach the node's peers, and otherwise "". A job of several nodes does not need gossip.
func (n *Node) Isolation(c *Contacts, needsGossip bool) string {
	if g := n.Gossip(); needsGossip && g != nil && g.JoinError() != nil {
		return fmt.Sprintf("the agent on %s cannot join the other agents, so it downloads the image by itself; "+
			"ask the administrator to run 'muster doctor' there", n.Name)
	}
	name := c.unreachable.Load()
	if name == nil || c.reached.Load() {
		return ""
	}
	if members := n.Members(); len(members) > 1 && find(members, *name).Name == "" { // only that node is down
		return ""
	}
	return n.CannotReach(*name)
}

// NoteDataError records an isolation if err says that no connection to a peer could be made.
func (n *Node) NoteDataError(c *Contacts, name string, err error) {
	failure, isNetwork := errors.AsType[*net.OpError](err)
	if isNetwork && failure.Op == "dial" && n.Gossip() != nil && n.IsUnreachable(name, err) {
		c.unreachable.Store(&name)
		c.reached.Store(false)
	}
}

// noteAnswer records the outcome of an RPC. Reaching the controller proves nothing: a firewall between compute nodes may leave it open.
func (n *Node) noteAnswer(c *Contacts, name string, err error) {
	// A connection that was open before a firewall can fail in any way, so only these errors count as answers.
	hasAnswered := err == nil || errors.Is(err, peer.ErrUnknown) || errors.Is(err, peer.ErrDenied) || errors.Is(err, peer.ErrBusy)
	switch {
	case n.IsUnreachable(name, err):
		c.unreachable.Store(&name)
	case name != n.Name && !n.isController(name) && hasAnswered:
		c.reached.Store(true)
	}
}

// CheckIsolation decides whether a job that has reached no peer so far is isolated. It pings the nodes of the pulls that the job is going
// to follow, and the node that it has failed to reach, which may only have been slow. Those may be down without gossip knowing it yet, so
// it then pings some other nodes.
func (n *Node) CheckIsolation(ctx context.Context, c *Contacts, earlier []Pull) {
	if c.reached.Load() {
		return
	}
	var names []string
	for _, p := range earlier {
		names = append(names, p.Node.Name)
	}
	if name := c.unreachable.Load(); name != nil {
		names = append(names, *name)
	}
	hosts := slices.DeleteFunc(n.Others(n.Members()), func(h peer.Host) bool { return !slices.Contains(names, h.Name) })
	anyResponds := func(hosts []peer.Host) bool {
		return slices.Contains(FanOut(hosts, 16, func(h peer.Host) bool { return n.Responds(ctx, h, n.Timeouts().Pulls()) }), true)
	}
	switch {
	case len(hosts) == 0:
	case anyResponds(hosts) || anyResponds(n.witnesses(names)):
		c.reached.Store(true)
	case ctx.Err() == nil:
		c.unreachable.Store(&hosts[0].Name)
	}
}

// witnesses returns a few random compute nodes other than the named ones.
func (n *Node) witnesses(except []string) []peer.Host {
	const count = 4
	hosts := slices.DeleteFunc(n.Others(n.Members()), func(h peer.Host) bool { return slices.Contains(except, h.Name) || n.isController(h.Name) })
	rand.Shuffle(len(hosts), func(i, j int) { hosts[i], hosts[j] = hosts[j], hosts[i] })
	return hosts[:min(len(hosts), count)]
}

func (n *Node) isController(name string) bool { return n.Scheduler != nil && n.Scheduler(name) }
