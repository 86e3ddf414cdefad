package service

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/jobhooks/hostlist"
	"github.com/muster-hpc/muster/jobhooks/slurm"
	"github.com/muster-hpc/muster/peer"
)

const (
	// connectTimeout bounds the TCP connection to a peer, without the TLS handshake. A node that is powered off delays
	// its children by this much, once. Linux repeats a lost SYN after a second, so one loss on a full link is no failure.
	connectTimeout = 1500 * time.Millisecond
	// settleTime lets an interface get its addresses and routes, which come as separate events.
	settleTime = 250 * time.Millisecond
	// nodesPerSeed is how many joins memberlist accepts at once.
	nodesPerSeed = 128
)

// setNetwork fills in the peer transport and gossip.
func (d *Daemon) setNetwork(o *agent.Options) error {
	cfg := &d.o.Config
	join, err := gossipSeeds(cfg.Cluster.Join, cfg.Network.GossipPort)
	if err != nil {
		return fmt.Errorf("%w: cluster.join: %w", ErrConfig, err)
	}
	d.locator = locator{cfg: cfg, name: o.Name, join: join}
	for _, n := range d.o.Nodes {
		d.locator.nodes = append(d.locator.nodes, n.Addr)
	}
	p := d.locator.place(context.Background(), readInterfaces(), placement{})
	d.placement.Store(&p)
	o.Listen = []string{p.Listen[0].String()} // followNetwork adds the others, without which the agent can run
	o.Port, o.Data = cfg.Network.Port, p.Data
	o.Network = peer.NewTCP(d.o.Identity, peer.TCPOptions{Site: site{d}, Connect: connectTimeout})

	keys, err := d.gossipKeys()
	if err != nil || keys == nil {
		return err
	}
	if helpers := joinHelpers(d.o.Nodes, o.Name, cfg.Network.GossipPort); join != nil && helpers != nil {
		join = peer.AllSeeds(join, peer.SeedList(helpers...))
	}
	o.Gossip = &peer.GossipOptions{
		Self: peer.Member{Control: p.Gossip}, Aliases: p.Aliases,
		Keys: keys, Seeds: join, Hosts: cmp.Or(cfg.Cluster.Hosts, len(d.o.Nodes)), Log: slog.Default(),
	}
	return nil
}

// joinHelpers returns the nodes that share the joins of a large cluster with cluster.join. They join only cluster.join
// themselves, so that no group of them stays apart.
func joinHelpers(nodes []slurm.Node, self string, port int) (addrs []string) {
	for i := nodesPerSeed; i < len(nodes); i += nodesPerSeed {
		if nodes[i].Name == self {
			return nil
		}
		addrs = append(addrs, net.JoinHostPort(nodes[i].Addr, strconv.Itoa(port)))
	}
	return addrs
}

// site implements peer.Site.
type site struct{ d *Daemon }

func (s site) Control(h peer.Host) string { return s.d.agent.ControlAddr(h) }

func (s site) Data() ([]netip.Prefix, bool) {
	p := s.d.placement.Load()
	return p.ranges, p.attached
}

// followNetwork moves the running agent whenever the node's addresses change, until ctx ends. While the choice is in
// doubt it also looks again by itself, because a name server that comes up causes no event.
func (d *Daemon) followNetwork(ctx context.Context) {
	problem, _ := d.applyPlacement("")
	events, err := subscribe()
	if err != nil {
		slog.Warn("changes of this node's addresses will need a restart", "cause", err)
		return
	}
	defer events.Close()
	defer context.AfterFunc(ctx, func() { events.Close() })()
	for retry := time.Second; ; retry = min(2*retry, time.Minute) {
		last := d.placement.Load()
		p := d.locator.place(ctx, readInterfaces(), *last)
		if ctx.Err() != nil {
			return
		}
		if p.Gossip != last.Gossip || !slices.Equal(p.Listen, last.Listen) {
			slog.Warn("this node's addresses have changed", "gossip", p.Gossip, "peers", p.Listen)
		}
		d.placement.Store(&p)
		var applied bool
		problem, applied = d.applyPlacement(problem)
		var deadline time.Time
		if !applied || d.locator.join != nil && (!p.located || d.agent.IsAlone()) {
			deadline = time.Now().Add(retry)
		}
		if awaitEvent(events, deadline) {
			retry = time.Second / 2
		}
	}
}

// applyPlacement moves the agent to the current placement. It reports any problem, and logs one that is new.
func (d *Daemon) applyPlacement(previous string) (problem string, applied bool) {
	p := d.placement.Load()
	moveErr := d.agent.SetAddresses(p.Addresses)
	if err := cmp.Or(p.problem, moveErr); err != nil {
		problem = err.Error()
	}
	if problem != "" && problem != previous {
		slog.Warn("waiting for the network; work on this node continues", "cause", problem)
	}
	d.agent.SetNetworkProblem(problem)
	return problem, moveErr == nil
}

// awaitEvent waits until the deadline, if there is one, for a change of the network, and then until that has settled.
func awaitEvent(events *os.File, deadline time.Time) (changed bool) {
	var message [1]byte // the rest is discarded
	for {
		_ = events.SetReadDeadline(deadline)
		// ENOBUFS means that events were lost, which is an event too.
		if _, err := events.Read(message[:]); err != nil && !errors.Is(err, syscall.ENOBUFS) {
			return changed
		}
		if !changed {
			changed, deadline = true, time.Now().Add(settleTime)
		}
	}
}

// gossipSeeds interprets cluster.join. Entries without a port, including those from files and DNS, use port.
func gossipSeeds(join []string, port int) (peer.Seeds, error) {
	if len(join) == 0 {
		return nil, nil
	}
	var sources []peer.Seeds
	for _, entry := range join {
		if file, ok := strings.CutPrefix(entry, "file:"); ok {
			sources = append(sources, peer.SeedFile(file))
		} else if name, ok := strings.CutPrefix(entry, "dns:"); ok {
			sources = append(sources, peer.SeedDNS(name))
		} else if strings.Contains(entry, ":") { // an address: host lists contain no colon
			sources = append(sources, peer.SeedList(entry))
		} else {
			nodes, err := hostlist.Expand(hostlist.Normalize(entry))
			if err != nil {
				return nil, err
			}
			sources = append(sources, peer.SeedList(nodes...))
		}
	}
	return func(ctx context.Context) ([]string, error) {
		seeds, err := peer.AllSeeds(sources...)(ctx)
		for i, s := range seeds {
			if _, _, err := net.SplitHostPort(s); err != nil {
				seeds[i] = net.JoinHostPort(strings.Trim(s, "[]"), strconv.Itoa(port))
			}
		}
		return seeds, err
	}, nil
}
