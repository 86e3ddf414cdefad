package cluster

import (
	"cmp"
	"context"
	"net/netip"
	"slices"
	"time"

	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/peer"
)

// Join starts gossip. Listen must have been called.
func (n *Node) Join(o peer.GossipOptions) (err error) {
	o.Self.Name, o.Log = n.Name, cmp.Or(o.Log, n.Log.Logger)
	if o.Self.Data, err = netip.ParseAddrPort(n.Self().Addr); err != nil {
		return err
	}
	g, err := peer.StartGossip(o)
	if err != nil {
		return err
	}
	g.Watch(func(peer.MemberEvent) {
		n.mu.Lock()
		defer n.mu.Unlock()
		n.members = nil
	})
	n.mu.Lock()
	defer n.mu.Unlock()
	n.gossip = g
	return nil
}

// Gossip returns nil until Join has succeeded.
func (n *Node) Gossip() *peer.Gossip {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.gossip
}

// Members lists the live nodes, including this one, sorted by name. The slice is shared: do not modify it.
func (n *Node) Members() []peer.Host {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.members == nil && n.gossip != nil {
		for i, m := range n.gossip.Members() {
			if i == 0 || m.Epoch < n.first.Epoch {
				n.first = m
			}
			n.members = append(n.members, m.Host())
		}
	}
	return n.members
}

// oldest returns the member whose agent started first, if there is gossip.
func (n *Node) oldest() peer.Host {
	n.Members()
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.first.Host()
}

// AwaitMembers waits up to ten seconds for gossip to find another node.
func (n *Node) AwaitMembers(ctx context.Context) {
	for range 200 {
		if len(n.Members()) > 1 || await.Sleep(ctx, 50*time.Millisecond) != nil {
			return
		}
	}
}

func find(members []peer.Host, name string) peer.Host {
	i, ok := slices.BinarySearchFunc(members, name, func(h peer.Host, name string) int { return cmp.Compare(h.Name, name) })
	if !ok {
		return peer.Host{}
	}
	return members[i]
}

// Owners returns the first count eligible members in the rendezvous order of key.
func (n *Node) Owners(key string, count int, eligible func(name string) bool) (owners []peer.Host) {
	members := n.Members()
	names := make([]string, 0, len(members))
	for _, m := range members {
		if eligible(m.Name) {
			names = append(names, m.Name)
		}
	}
	for _, name := range peer.Rendezvous(key, names, count) {
		owners = append(owners, find(members, name))
	}
	return owners
}

// Others returns hosts without this node.
func (n *Node) Others(hosts []peer.Host) []peer.Host {
	return slices.DeleteFunc(slices.Clone(hosts), func(h peer.Host) bool { return h.Name == n.Name })
}
