package cluster

import (
	"net/netip"
	"slices"

	"github.com/muster-hpc/muster/peer"
)

// Move replaces the addresses at which peers are accepted, of which the first is advertised, and Options.Networks.
// After an error, the advertised address is unchanged.
func (n *Node) Move(listen []string, networks []netip.Prefix) error {
	for _, addr := range listen {
		if slices.Contains(n.Listening(), addr) {
			continue
		}
		if err := n.Listen(addr); err != nil {
			return err
		}
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, addr := range n.listens {
		if !slices.Contains(listen, addr) {
			n.Server.StopListening(addr)
		}
	}
	n.addr, n.listens, n.Networks = listen[0], slices.Clone(listen), networks
	return nil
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
