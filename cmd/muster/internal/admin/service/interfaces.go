package service

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"

	"golang.org/x/sys/unix"
)

// A link is one address of this node.
type link struct {
	name   string       // of the interface
	prefix netip.Prefix // the address, and the length of its network
}

// interfaces is the state of this node's networking at one moment.
type interfaces struct {
	links []link
	// source returns the address from which the node would send to another, or the zero Addr without a route.
	source func(to netip.Addr) netip.Addr
	lookup func(ctx context.Context, network, host string) ([]netip.Addr, error)
}

// readInterfaces lists the addresses on which the agent could listen now.
func readInterfaces() interfaces {
	in := interfaces{source: routeSource, lookup: net.DefaultResolver.LookupNetIP}
	all, _ := net.Interfaces() // after an error, the node has no address until the next attempt
	for _, i := range all {
		if i.Flags&net.FlagUp == 0 {
			continue
		}
		addrs, _ := i.Addrs()
		for _, a := range addrs {
			if p, err := netip.ParsePrefix(a.String()); err == nil && !p.Addr().IsLinkLocalUnicast() && canBind(p.Addr()) {
				in.links = append(in.links, link{i.Name, p})
			}
		}
	}
	return in
}

// canBind is false for an IPv6 address during duplicate address detection.
func canBind(a netip.Addr) bool {
	if a.Is4() {
		return true
	}
	c, err := net.ListenUDP("udp", &net.UDPAddr{IP: a.AsSlice()})
	return err == nil && c.Close() == nil
}

// routeSource looks up a route. It sends no packet.
func routeSource(to netip.Addr) netip.Addr {
	c, err := net.DialUDP("udp", nil, net.UDPAddrFromAddrPort(netip.AddrPortFrom(to, 9)))
	if err != nil {
		return netip.Addr{}
	}
	defer c.Close()
	return c.LocalAddr().(*net.UDPAddr).AddrPort().Addr().Unmap()
}

// defaultSources returns the source addresses of the default routes, IPv4 first.
func (in interfaces) defaultSources() (addrs []netip.Addr) {
	for _, anywhere := range []string{"192.0.2.1", "2001:db8::1"} {
		if a := in.source(netip.MustParseAddr(anywhere)); in.isExternal(a) {
			addrs = append(addrs, a)
		}
	}
	return addrs
}

// HasDefaultRoute reports whether this node has a route beyond the networks that it knows.
func HasDefaultRoute() bool { return len(readInterfaces().defaultSources()) > 0 }

// isExternal reports whether a is an address of this node that other nodes could use.
func (in interfaces) isExternal(a netip.Addr) bool {
	return !a.IsLoopback() && slices.ContainsFunc(in.links, func(l link) bool { return l.prefix.Addr() == a })
}

// find resolves an address, a network (CIDR) or an interface name to an address of this node. The networks are those
// that s denotes, and may be known although the node has no address there.
func (in interfaces) find(s string) (addr netip.Addr, networks []netip.Prefix, err error) {
	missing := fmt.Errorf("%q is not an address, interface or network of this node", s)
	if a, err := netip.ParseAddr(s); err == nil {
		networks = []netip.Prefix{netip.PrefixFrom(a, a.BitLen())}
		if !a.IsLoopback() && !a.IsUnspecified() && !a.IsLinkLocalUnicast() && !in.isExternal(a) {
			return addr, networks, missing
		}
		return a, networks, nil
	}
	network, notCIDR := netip.ParsePrefix(s)
	if notCIDR == nil {
		networks = []netip.Prefix{network.Masked()}
	}
	for _, l := range in.links {
		if l.name == s {
			networks = append(networks, l.prefix.Masked())
		}
		if !addr.IsValid() && (l.name == s || network.Contains(l.prefix.Addr())) {
			addr = l.prefix.Addr()
		}
	}
	if !addr.IsValid() {
		return addr, networks, missing
	}
	return addr, networks, nil
}

// LocalAddr resolves an address, a network (CIDR) or an interface name to an address of this node and the networks that
// s denotes.
func LocalAddr(s string) (netip.Addr, []netip.Prefix, error) { return readInterfaces().find(s) }

// subscribe returns a file that becomes readable when an interface, an address or a route changes.
func subscribe() (*os.File, error) {
	fd, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, unix.NETLINK_ROUTE)
	if err != nil {
		return nil, err
	}
	f := os.NewFile(uintptr(fd), "netlink")
	const groups = unix.RTMGRP_LINK | unix.RTMGRP_IPV4_IFADDR | unix.RTMGRP_IPV6_IFADDR | unix.RTMGRP_IPV4_ROUTE | unix.RTMGRP_IPV6_ROUTE
	if err := unix.Bind(fd, &unix.SockaddrNetlink{Family: unix.AF_NETLINK, Groups: groups}); err != nil {
		f.Close()
		return nil, err
	}
	return f, nil
}
