package cluster

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/peer"
)

const (
	dnsTTL        = time.Minute
	dnsFailureTTL = 5 * time.Second
	dnsFanOut     = 32
)

// Parse reads "name" or "name=address:port" without using DNS. A node that gossip does not know gets the address
// "name:port", which Locate resolves.
func (n *Node) Parse(s string) (h peer.Host, err error) {
	name, addr, given := strings.Cut(s, "=")
	switch {
	case name == "" || len(name) > peer.MaxName:
		return h, control.Errorf(control.CodeUsage, "%q is not a valid node name", s)
	case given:
	case name == n.Name:
		addr = n.Self().Addr
	default:
		if addr = find(n.Members(), name).Addr; addr == "" {
			addr = n.withPort(name)
		}
	}
	if _, _, err := net.SplitHostPort(addr); err != nil {
		return h, control.Errorf(control.CodeUsage, "node %s: address %q: %v", name, addr, err)
	}
	return peer.Host{Name: name, Addr: addr}, nil
}

func (n *Node) withPort(host string) string { return net.JoinHostPort(host, strconv.Itoa(n.Port)) }

// Lookup is Parse followed by Locate.
func (n *Node) Lookup(ctx context.Context, s string) (peer.Host, error) {
	h, err := n.Parse(s)
	if err != nil {
		return h, err
	}
	if h, err = n.Locate(ctx, h); strings.Contains(s, "=") {
		return h, nil // a given address fails when it is dialed
	}
	return h, err
}

// Locate fills in an address that Parse left open, here or on another node. After an error, h is returned unchanged.
func (n *Node) Locate(ctx context.Context, h peer.Host) (peer.Host, error) {
	if h.Addr != n.withPort(h.Name) {
		return h, nil
	}
	if known, err := n.Parse(h.Name); err == nil && known != h {
		return known, nil
	}
	addr, err := n.dns.Do(ctx, h.Name, func() (string, time.Duration, error) { return n.lookupDNS(h.Name) })
	if err != nil {
		return h, control.Errorf(control.CodeUsage, "node %s is not a gossip member, and: %v", h.Name, err)
	}
	return peer.Host{Name: h.Name, Addr: addr}, nil
}

// dialable locates the target of an RPC. With data networks the dialer denies names, which callers would take for the
// peer's final refusal; but a node without an address may only be booting.
func (n *Node) dialable(ctx context.Context, h peer.Host) (peer.Host, error) {
	h, err := n.Locate(ctx, h)
	if err != nil && len(n.networks()) > 0 {
		return h, fmt.Errorf("no address yet: %v", err) // not wrapped: it is no usage error here
	}
	return h, nil
}

// LocateAll calls Locate for every host. It returns all of them, and the first error.
func (n *Node) LocateAll(ctx context.Context, hosts []peer.Host) ([]peer.Host, error) {
	ctx, cancel := context.WithTimeout(ctx, 5*n.Timeout)
	defer cancel()
	hosts = slices.Clone(hosts)
	var open []*peer.Host
	for i, h := range hosts {
		if h.Addr == n.withPort(h.Name) {
			open = append(open, &hosts[i])
		}
	}
	return hosts, cmp.Or(FanOut(open, dnsFanOut, func(h *peer.Host) (err error) {
		if err = ctx.Err(); err == nil {
			*h, err = n.Locate(ctx, *h)
		}
		return err
	})...)
}

func (n *Node) lookupDNS(name string) (addr string, ttl time.Duration, _ error) {
	ctx, cancel := context.WithTimeout(context.Background(), n.Timeout)
	defer cancel()
	ips, err := n.lookupIP(ctx, "ip", name)
	if err != nil {
		return "", dnsFailureTTL, err
	}
	networks := n.networks()
	for _, ip := range ips {
		ip = ip.Unmap()
		if len(networks) == 0 || slices.ContainsFunc(networks, func(p netip.Prefix) bool { return p.Contains(ip) }) {
			return n.withPort(ip.String()), dnsTTL, nil
		}
	}
	return "", dnsFailureTTL, fmt.Errorf("none of its addresses %v is in the data networks %v", ips, networks)
}
