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

// A daemon can reach addresses that its users cannot: services on its own node, the management network, and the cloud's
// metadata service, which gives credentials to any local caller. Options.Networks therefore lists the non-public
// addresses that images may come from. The check applies to the address being dialed, after DNS resolution and
// redirects.

// SiteNetworks are the private address ranges, in which a site runs its own registries.
var SiteNetworks = []netip.Prefix{
	netip.MustParsePrefix("10.0.0.0/8"), netip.MustParsePrefix("172.16.0.0/12"), netip.MustParsePrefix("192.168.0.0/16"), netip.MustParsePrefix("fc00::/7"),
}

// metadata lists the cloud metadata services, which hand out credentials. Each is allowed only if it is listed as a
// single address, not as part of a larger network.
var metadata = []netip.Addr{
	netip.MustParseAddr("169.254.169.254"), netip.MustParseAddr("fd00:ec2::254"), netip.MustParseAddr("fd20:ce::254"),
	netip.MustParseAddr("100.100.100.200"), netip.MustParseAddr("168.63.129.16"),
}

var (
	shared = netip.MustParsePrefix("100.64.0.0/10") // shared address space of providers, RFC 6598
	nat64  = netip.MustParsePrefix("64:ff9b::/96")  // the last four bytes are an IPv4 address
)

// errAddressDenied means that images may not be fetched from an address. The failure is permanent for that endpoint.
var errAddressDenied = errors.New("address not allowed")

const addressDeniedRemedy = "ask an administrator to add its network to agent.registry-networks on all nodes"

// checkAddress returns an error unless ip is a public address or is in one of the listed networks.
func checkAddress(ip netip.Addr, listed []netip.Prefix) error {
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
	return fmt.Errorf("%w: %s is neither a public address nor in an allowed network", errAddressDenied, ip)
}

// An addressFilter refuses connections that checkAddress does not allow. Proxies are exempt, because the administrator
// configures them.
type addressFilter struct {
	listed  []netip.Prefix
	choose  func(*http.Request) (*url.URL, error)
	proxies sync.Map // host:port of a proxy → true
}

// proxy implements http.Transport.Proxy. It checks the target of a proxied request only if that is a literal IP
// address, because the proxy resolves host names itself.
func (g *addressFilter) proxy(req *http.Request) (*url.URL, error) {
	u, err := g.choose(req)
	if err != nil || u == nil {
		return u, err
	}
	if ip, err := netip.ParseAddr(req.URL.Hostname()); err == nil {
		if err := checkAddress(ip, g.listed); err != nil {
			return nil, err
		}
	}
	port := cmp.Or(u.Port(), map[string]string{"https": "443", "socks5": "1080", "socks5h": "1080"}[u.Scheme], "80")
	g.proxies.Store(net.JoinHostPort(u.Hostname(), port), true)
	return u, nil
}

// control returns the net.Dialer.Control function for a connection to hostport, which checks the resolved address.
func (g *addressFilter) control(hostport string) func(network, address string, c syscall.RawConn) error {
	if _, ok := g.proxies.Load(hostport); ok {
		return nil
	}
	return func(_, address string, _ syscall.RawConn) error {
		to, err := netip.ParseAddrPort(address)
		if err != nil {
			return fmt.Errorf("%w: %s", errAddressDenied, address)
		}
		return checkAddress(to.Addr(), g.listed)
	}
}
