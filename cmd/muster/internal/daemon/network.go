package daemon

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/jobhooks/hostlist"
	"github.com/muster-hpc/muster/peer"
)

// connectTimeout bounds the TCP connection to a peer, without the TLS handshake. A node that is powered off delays its
// children by this much, once.
const connectTimeout = time.Second

// setNetwork fills in the peer transport and gossip.
func (d *Daemon) setNetwork(o *agent.Options) error {
	cfg := &d.o.Config
	controlAddr, _, err := LocalAddr(cfg.Network.Control)
	if err != nil {
		return fmt.Errorf("%w: network.control: %w", ErrConfig, err)
	}
	dataAddr := controlAddr
	for i, s := range cfg.Network.Data {
		addr, networks, err := LocalAddr(s)
		if err != nil {
			return fmt.Errorf("%w: network.data: %w", ErrConfig, err)
		}
		if i == 0 {
			dataAddr = addr
		}
		o.Data = append(o.Data, networks...)
	}
	o.Port = cfg.Network.Port
	o.Listen = []string{netip.AddrPortFrom(dataAddr, uint16(o.Port)).String()}
	o.Network = peer.NewTCP(d.o.Identity, peer.TCPOptions{Data: o.Data, Connect: connectTimeout})

	keys, err := d.gossipKeys()
	if err != nil || keys == nil {
		return err
	}
	seeds, err := gossipSeeds(cfg.Cluster.Join, cfg.Network.GossipPort)
	if err != nil {
		return fmt.Errorf("%w: cluster.join: %w", ErrConfig, err)
	}
	o.Gossip = &peer.GossipOptions{
		Self: peer.Member{Control: netip.AddrPortFrom(controlAddr, uint16(cfg.Network.GossipPort))},
		Keys: keys, Seeds: seeds, Hosts: cfg.Cluster.Hosts, Log: slog.Default(),
	}
	return nil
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

// LocalAddr resolves an address, a network (CIDR) or an interface name to an address of this node and the networks that
// s denotes. An empty s selects the address of the default route.
func LocalAddr(s string) (netip.Addr, []netip.Prefix, error) {
	if s == "" {
		s = defaultAddr().String()
	}
	if a, err := netip.ParseAddr(s); err == nil {
		return a, []netip.Prefix{netip.PrefixFrom(a, a.BitLen())}, nil
	}
	network, netErr := netip.ParsePrefix(s)
	all, err := net.Interfaces()
	if err != nil {
		return netip.Addr{}, nil, err
	}
	var first netip.Addr
	var networks []netip.Prefix
	for _, i := range all {
		addrs, err := i.Addrs()
		if err != nil {
			continue
		}
		for _, a := range addrs {
			p, err := netip.ParsePrefix(a.String())
			if err != nil || p.Addr().IsLinkLocalUnicast() {
				continue
			}
			if netErr == nil && network.Contains(p.Addr()) {
				return p.Addr(), []netip.Prefix{network.Masked()}, nil
			}
			if netErr != nil && i.Name == s {
				if networks == nil {
					first = p.Addr()
				}
				networks = append(networks, p.Masked())
			}
		}
	}
	if networks != nil {
		return first, networks, nil
	}
	return netip.Addr{}, nil, fmt.Errorf("%q is not an address, interface or network of this node", s)
}

// defaultAddr is the source address of the default route, else the node's only global address, else loopback.
func defaultAddr() netip.Addr {
	for _, to := range []string{"192.0.2.1:9", "[2001:db8::1]:9"} { // a route lookup: no packet is sent
		if c, err := net.Dial("udp", to); err == nil {
			defer c.Close()
			return c.LocalAddr().(*net.UDPAddr).AddrPort().Addr().Unmap()
		}
	}
	all, _ := net.InterfaceAddrs()
	all = slices.DeleteFunc(all, func(a net.Addr) bool {
		ip, ok := a.(*net.IPNet)
		return !ok || !ip.IP.IsGlobalUnicast()
	})
	if len(all) == 1 {
		if p, err := netip.ParsePrefix(all[0].String()); err == nil {
			return p.Addr()
		}
	}
	return netip.AddrFrom4([4]byte{127, 0, 0, 1})
}
