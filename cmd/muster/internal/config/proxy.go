package config

import (
	"errors"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"golang.org/x/net/http/httpproxy"
)

// Proxy returns the choice of a proxy for requests to registries. origin.proxy replaces HTTP_PROXY and HTTPS_PROXY;
// origin.no-proxy adds to NO_PROXY.
func (c *Config) Proxy() func(*http.Request) (*url.URL, error) {
	p := httpproxy.FromEnvironment()
	if c.Origin.Proxy != "" {
		p.HTTPProxy, p.HTTPSProxy = c.Origin.Proxy, c.Origin.Proxy
	}
	p.NoProxy = strings.Join(append([]string{p.NoProxy}, c.Origin.NoProxy...), ",")
	choose := p.ProxyFunc()
	return func(r *http.Request) (*url.URL, error) { return choose(r.URL) }
}

// ParseProxy reads a proxy's URL. The scheme is http by default.
func ParseProxy(s string) (*url.URL, error) {
	if !strings.Contains(s, "://") {
		s = "http://" + s
	}
	u, err := url.Parse(s)
	if err != nil || !slices.Contains([]string{"http", "https", "socks5", "socks5h"}, u.Scheme) ||
		!hostPort.MatchString(u.Host) || strings.Trim(u.Path, "/")+u.RawQuery+u.Fragment != "" {
		return nil, errors.New("is not a proxy; write http://HOST:PORT, or the same with https or socks5")
	}
	return u, nil
}

func checkProxy(s string) error {
	_, err := ParseProxy(s)
	return err
}

// CheckNoProxy refuses an item of origin.no-proxy that could never match.
func CheckNoProxy(s string) error {
	_, notNetwork := ParseNetwork(s)
	if s != "*" && notNetwork != nil && !hostPort.MatchString(strings.TrimPrefix(s, "*.")) {
		return errors.New("can never match; write one host, domain (.example.org), address or network (10.0.0.0/8)")
	}
	return nil
}
