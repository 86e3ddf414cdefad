package origin

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"slices"
	"sync"
	"syscall"
)

// A daemon reaches what its users do not: services of its own host, the management network, the cloud's metadata service, which gives
// credentials to whoever asks from here. So Options.Networks lists which special addresses images may come from. What is looked at is the address
// that a connection is about to be made to, after names were looked up and redirects followed.

// SiteNetworks are the networks that only a site itself uses, and where its own registries are.
var SiteNetworks = []netip.Prefix{
	netip.MustParsePrefix("10.0.0.0/8"), netip.MustParsePrefix("172.16.0.0/12"), netip.MustParsePrefix("192.168.0.0/16"), netip.MustParsePrefix("fc00::/7"),
}

// metadata are the addresses where clouds give their machines credentials. A network that has one among others does not list it.
var metadata = []netip.Addr{
	netip.MustParseAddr("169.254.169.254"), netip.MustParseAddr("fd00:ec2::254"), netip.MustParseAddr("fd20:ce::254"),
	netip.MustParseAddr("100.100.100.200"), netip.MustParseAddr("168.63.129.16"),
}

var (
	shared = netip.MustParsePrefix("100.64.0.0/10") // a provider's own, RFC 6598
	nat64  = netip.MustParsePrefix("64:ff9b::/96")  // the last four bytes are an IPv4 address
)

// errReach says that an address is not for images. It is final: nobody else is asked, and it is not asked again.
var errReach = errors.New("address not allowed")

const reachNext = "ask an administrator to add its network to agent.registry-networks on all nodes"

// mayReach is nil when a connection may be made to ip: it is a public address, or in one of the networks listed.
func mayReach(ip netip.Addr, listed []netip.Prefix) error {
	ip = ip.Unmap().WithZone("")
	if nat64.Contains(ip) {
		b := ip.As16()
		ip = netip.AddrFrom4([4]byte(b[12:]))
	}
	secret := slices.Contains(metadata, ip)
	if ip.IsGlobalUnicast() && !ip.IsPrivate() && !shared.Contains(ip) && !secret {
		return nil
	}
	if slices.ContainsFunc(listed, func(p netip.Prefix) bool { return p.Contains(ip) && (!secret || p.IsSingleIP()) }) {
		return nil
	}
	return fmt.Errorf("%w: %s is neither a public address nor in an allowed network", errReach, ip)
}

// A guard refuses connections to addresses that are not listed. Proxies are the administrator's, and are reached wherever they are.
type guard struct {
	listed  []netip.Prefix
	choose  func(*http.Request) (*url.URL, error)
	proxies sync.Map // host:port of a proxy → true
}

// proxy is http.Transport's. What a proxy looks up is the proxy's affair; an address that is named is looked at here.
func (g *guard) proxy(req *http.Request) (*url.URL, error) {
	u, err := g.choose(req)
	if err != nil || u == nil {
		return u, err
	}
	if ip, err := netip.ParseAddr(req.URL.Hostname()); err == nil {
		if err := mayReach(ip, g.listed); err != nil {
			return nil, err
		}
	}
	port := cmp.Or(u.Port(), map[string]string{"https": "443", "socks5": "1080", "socks5h": "1080"}[u.Scheme], "80")
	g.proxies.Store(net.JoinHostPort(u.Hostname(), port), true)
	return u, nil
}

// control is net.Dialer's for a connection to hostport: it sees the address itself.
func (g *guard) control(hostport string) func(network, address string, c syscall.RawConn) error {
	if _, ok := g.proxies.Load(hostport); ok {
		return nil
	}
	return func(_, address string, _ syscall.RawConn) error {
		to, err := netip.ParseAddrPort(address)
		if err != nil {
			return fmt.Errorf("%w: %s", errReach, address)
		}
		return mayReach(to.Addr(), g.listed)
	}
}
