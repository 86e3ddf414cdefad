package agent

import (
	"cmp"
	"errors"
	"net/netip"

	"github.com/muster-hpc/muster/peer"
)

// Addresses are those Options that depend on the node's network interfaces.
type Addresses struct {
	Listen  []netip.AddrPort // for peers; the first is advertised
	Data    []netip.Prefix   // as in Options
	Gossip  netip.AddrPort
	Aliases []netip.Addr // as in peer.GossipOptions
}

// SetAddresses moves an agent to other addresses, once Run has called ready. Jobs and
// existing connections continue. After an error it has done what it could; a repeated call tries only the rest.
func (a *Agent) SetAddresses(to Addresses) error {
	if len(to.Listen) == 0 {
		return errors.New("agent: an address to listen on is needed")
	}
	var listen []string
	for _, addr := range to.Listen {
		listen = append(listen, addr.String())
	}
	err := a.swarm.Node.Move(listen, to.Data)
	if g := a.swarm.Node.Gossip(); g != nil {
		err = cmp.Or(err, g.Move(to.Gossip, to.Aliases, to.Listen[0]))
	}
	return err
}

// ControlAddr returns where a peer accepts RPCs on the control network, or "". Use it for peer.Site.
func (a *Agent) ControlAddr(h peer.Host) string { return a.swarm.Node.ControlAddr(h) }

// IsAlone reports whether gossip knows no other agent.
func (a *Agent) IsAlone() bool { return len(a.swarm.Node.Members()) < 2 }

// SetNetworkProblem shows in the status why the node lacks an address that it needs. Empty text clears it.
func (a *Agent) SetNetworkProblem(text string) { a.monitor.SetNetworkProblem(text) }
