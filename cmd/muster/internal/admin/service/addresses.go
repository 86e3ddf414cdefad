package service

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/jobhooks/hostlist"
	"github.com/muster-hpc/muster/peer"
)

const (
	lookupTimeout = 2 * time.Second // for the names of one list of landmarks
	maxLandmarks  = 8               // of one list
)

var loopback = netip.AddrFrom4([4]byte{127, 0, 0, 1})

// A locator chooses the addresses of a node.
type locator struct {
	cfg   *config.Config
	name  string     // of this node
	join  peer.Seeds // cluster.join; may be nil
	nodes []string   // addresses of the scheduler's nodes
}

// A placement is where a node is on the site's networks.
type placement struct {
	agent.Addresses
	ranges   []netip.Prefix // where image data may move; empty: anywhere
	attached bool           // the node has an address on network.data
	located  bool           // the control address leads to the cluster, and is not just a default
	problem  error          // an address is missing; the agent then serves local work, and waits for it
}

// place chooses the addresses. last is the previous result, if any.
func (l locator) place(ctx context.Context, in interfaces, last placement) (p placement) {
	control := l.control(ctx, in, &p)
	if !p.located && last.located && in.isExternal(last.Gossip.Addr()) && l.cfg.Network.Control == "" {
		// A name server that fails must not move the node.
		control, p.Aliases, p.located = last.Gossip.Addr(), slices.DeleteFunc(slices.Clone(last.Aliases), not(in.isExternal)), true
	}
	var listen []netip.Addr
	var missing error
	for _, s := range l.cfg.Network.Data {
		addr, networks, err := in.find(s)
		p.ranges = append(p.ranges, networks...)
		if err == nil {
			listen = append(listen, addr)
		} else if missing == nil {
			missing = fmt.Errorf("network.data: %w", err)
		}
	}
	p.attached = len(listen) > 0
	switch {
	case p.attached:
		p.Data = p.ranges
	case missing != nil:
		p.ranges = append(p.ranges, netip.PrefixFrom(loopback, 8)) // never empty, which would mean anywhere
		// A controller needs no fabric.
		if p.problem == nil && !hostlist.Match(l.cfg.Cluster.Schedulers, l.name) {
			p.problem = missing
		}
	}
	for _, a := range slices.Concat(listen, []netip.Addr{control}, p.Aliases) {
		if at := netip.AddrPortFrom(a, uint16(l.cfg.Network.Port)); !slices.Contains(p.Listen, at) {
			p.Listen = append(p.Listen, at)
		}
	}
	p.Gossip = netip.AddrPortFrom(control, uint16(l.cfg.Network.GossipPort))
	return p
}

func not(f func(netip.Addr) bool) func(netip.Addr) bool {
	return func(a netip.Addr) bool { return !f(a) }
}

// control returns the control address, and sets p's Aliases, located and problem. Without network.control, it is the
// first of these that exists:
//
//  1. The node's own address in cluster.join, where others will look for it.
//  2. Its address on the route to cluster.join.
//  3. Its address on the route to the scheduler's nodes.
//  4. The address that its name resolves to.
//  5. Its address on the default route, or else any.
func (l locator) control(ctx context.Context, in interfaces, p *placement) netip.Addr {
	if s := l.cfg.Network.Control; s != "" {
		addr, _, err := in.find(s)
		if err != nil {
			p.problem = fmt.Errorf("network.control: %w", err)
			return loopback
		}
		p.located = true
		return addr
	}
	var join []string
	if l.join != nil {
		ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
		defer cancel()
		join, _ = l.join(ctx) // gossip reports the error
	}
	listed := in.resolve(ctx, join)
	own := slices.DeleteFunc(slices.Clone(listed), not(in.isExternal))
	found := slices.Clone(own)
	if len(own) == 0 {
		found = in.sources(listed)
	}
	// On a head node, its own name may resolve to the outer network, and elsewhere to the inner one.
	isByName := len(own) > 0 && !slices.ContainsFunc(join, func(s string) bool { return hostOf(s) == own[0].String() })
	if len(found) == 0 || isByName {
		found = append(found, in.sources(in.resolve(ctx, l.nodes))...)
	}
	if len(found) == 0 {
		found = slices.DeleteFunc(in.resolve(ctx, []string{l.name}), not(in.isExternal))
	}
	if len(found) == 0 {
		return in.fallback(p)
	}
	best := in.best(found)
	slices.SortFunc(own, netip.Addr.Compare)
	p.Aliases = slices.DeleteFunc(slices.Compact(own), func(a netip.Addr) bool { return a == best })
	p.located = l.join == nil || len(listed) > 0
	return best
}

func (in interfaces) fallback(p *placement) netip.Addr {
	if addrs := in.defaultSources(); len(addrs) > 0 {
		return addrs[0]
	}
	for _, l := range in.links {
		if l.prefix.Addr().IsGlobalUnicast() {
			return l.prefix.Addr()
		}
	}
	p.problem = errors.New("this node has no address besides loopback")
	return loopback
}

// best prefers IPv4, on which all nodes can agree, and then a network other than the default route's: a node with two
// networks has that route on the outer one.
func (in interfaces) best(addrs []netip.Addr) netip.Addr {
	outer := in.defaultSources()
	rank := func(a netip.Addr) (n int) {
		if a.Is6() {
			n += 2
		}
		if slices.Contains(outer, a) {
			n++
		}
		return n
	}
	return slices.MinFunc(addrs, func(a, b netip.Addr) int { return rank(a) - rank(b) })
}

// sources returns this node's addresses on the routes to other nodes.
func (in interfaces) sources(others []netip.Addr) (addrs []netip.Addr) {
	for _, to := range others {
		if a := in.source(to); in.isExternal(a) && a != to {
			addrs = append(addrs, a)
		}
	}
	return addrs
}

// resolve returns the addresses of the first hosts, which may have ports. The order does not depend on the name server.
func (in interfaces) resolve(ctx context.Context, hosts []string) []netip.Addr {
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	found := make([][]netip.Addr, min(len(hosts), maxLandmarks))
	var wg sync.WaitGroup
	for i := range found {
		wg.Go(func() {
			addrs, _ := in.lookup(ctx, "ip", hostOf(hosts[i]))
			for _, a := range addrs {
				found[i] = append(found[i], a.Unmap())
			}
			slices.SortFunc(found[i], netip.Addr.Compare)
		})
	}
	wg.Wait()
	return slices.Concat(found...)
}

func hostOf(s string) string {
	if host, _, err := net.SplitHostPort(s); err == nil {
		return host
	}
	return s
}
