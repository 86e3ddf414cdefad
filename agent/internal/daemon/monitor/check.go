package monitor

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// checkedPeers bounds a check, which an administrator may run on all nodes at once.
const checkedPeers = 8

// callBackRPC has a peer call the sender, at the address that it would use for a job. The response is its error.
var callBackRPC = peer.Question[struct{}, string]{Name: "CallBack", Timeout: 2 * nodeTimeout}

func (m *Monitor) handleCallBack(ctx context.Context, from string, _ struct{}) (string, error) {
	_, err := m.request(ctx, peer.Host{Name: from})
	return errorText(err), nil
}

// Network describes this node's addresses and membership.
func (m *Monitor) Network() control.Check {
	n := m.cfg.Node
	c := control.Check{Listen: n.Listening(), Waiting: m.snapshot().networkProblem, Seed: n.IsSeed()}
	if g := n.Gossip(); g != nil {
		c.Gossip, c.JoinError = g.Control().String(), errorText(g.JoinError())
	}
	return c
}

// CheckPeers contacts some of the seeds that this node depends on, and some other members, chosen at random.
func (m *Monitor) CheckPeers(ctx context.Context) []control.PeerCheck {
	n := m.cfg.Node
	others := n.Others(n.Members())
	rand.Shuffle(len(others), func(i, j int) { others[i], others[j] = others[j], others[i] })
	var seeds, rest []peer.Host
	for _, h := range others {
		if m.dependsOn(h) {
			seeds = append(seeds, h)
		} else {
			rest = append(rest, h)
		}
	}
	chosen := slices.Concat(seeds[:min(len(seeds), checkedPeers)], rest[:min(len(rest), checkedPeers)])
	return cluster.FanOut(chosen, parallel, func(h peer.Host) control.PeerCheck { return m.checkPeer(ctx, h) })
}

func (m *Monitor) dependsOn(h peer.Host) bool { return !m.cfg.Node.IsSeed() && m.cfg.Node.Seed(h.Name) }

func (m *Monitor) checkPeer(ctx context.Context, h peer.Host) control.PeerCheck {
	n := m.cfg.Node
	c := control.PeerCheck{Host: h.Name, Seed: m.dependsOn(h)}
	if _, err := m.request(ctx, h); err != nil && !errors.Is(err, peer.ErrUnknown) {
		c.Error = err.Error()
		return c
	}
	switch back, err := peer.Ask(ctx, n.Client, h, callBackRPC, struct{}{}); {
	case errors.Is(err, peer.ErrUnknown):
		c.NoBack = true
	case err != nil:
		c.Error = err.Error()
		return c
	default:
		c.BackError = back
	}
	c.NoData = !c.Seed && (n.Scheduler(n.Name) || n.Scheduler(h.Name))
	if !c.NoData {
		c.DataError = errorText(m.requestData(ctx, h))
	}
	return c
}

// requestData asks for a blob that no node has, on the connection that image data would take.
func (m *Monitor) requestData(ctx context.Context, h peer.Host) error {
	ctx, cancel := context.WithTimeout(ctx, nodeTimeout)
	defer cancel()
	err := m.cfg.Node.Client.Read(ctx, h, peer.Hello{}, ztoc.DigestOf([]byte("muster doctor")), make([]byte, 1), 0)
	if errors.Is(err, peer.ErrNotHere) || errors.Is(err, peer.ErrBusy) {
		return nil
	}
	return err
}

func errorText(err error) string {
	if err == nil {
		return ""
	}
	return err.Error()
}
