package cluster

import (
	"cmp"
	"net/netip"
	"slices"

	"github.com/muster-hpc/muster/peer"
)

// Move replaces the addresses at which peers are accepted, of which the first is advertised, and Options.Networks. It
// does so even if it cannot listen on all of them, and can then be repeated.
func (n *Node) Move(listen []string, networks []netip.Prefix) error {
	var first error
	for _, addr := range listen {
		if !slices.Contains(n.Listening(), addr) {
			first = cmp.Or(first, n.Listen(addr))
		}
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, addr := range n.listens {
		if !slices.Contains(listen, addr) {
			n.Server.StopListening(addr)
		}
	}
	n.listens = slices.DeleteFunc(slices.Clone(listen), func(addr string) bool { return !slices.Contains(n.listens, addr) })
	n.addr, n.Networks = listen[0], networks
	return first
}

// Listening returns the addresses at which peers are accepted.
func (n *Node) Listening() []string {
	n.mu.Lock()
	defer n.mu.Unlock()
	return slices.Clone(n.listens)
}

func (n *Node) networks() []netip.Prefix {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.Networks
}

// ControlAddr returns where a member accepts RPCs on the control network. It returns "" for a node that gossip does
// not know at h.Addr.
func (n *Node) ControlAddr(h peer.Host) string {
	g := n.Gossip()
	if g == nil {
		return ""
	}
	m, _ := g.Lookup(h.Name)
	if m.Host() != h {
		return ""
	}
	return netip.AddrPortFrom(m.Control.Addr(), m.Data.Port()).String()
}
