package service

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/jobhooks/slurm"
)

// fakeNode builds a node from "interface=address/bits", with * after the one of a default route, and "name=address".
func fakeNode(links, names string) (in interfaces) {
	var gateways []netip.Addr
	for _, s := range strings.Fields("lo=127.0.0.1/8 " + links) {
		name, prefix, _ := strings.Cut(s, "=")
		prefix, isDefault := strings.CutSuffix(prefix, "*")
		in.links = append(in.links, link{name, netip.MustParsePrefix(prefix)})
		if isDefault {
			gateways = append(gateways, netip.MustParsePrefix(prefix).Addr())
		}
	}
	in.source = func(to netip.Addr) netip.Addr {
		for _, l := range in.links {
			if l.prefix.Contains(to) {
				return l.prefix.Addr()
			}
		}
		for _, a := range gateways {
			if a.Is4() == to.Is4() {
				return a
			}
		}
		return netip.Addr{}
	}
	in.lookup = func(_ context.Context, _, host string) (addrs []netip.Addr, _ error) {
		if a, err := netip.ParseAddr(host); err == nil {
			return []netip.Addr{a}, nil
		}
		for _, s := range strings.Fields(names) {
			if addr, ok := strings.CutPrefix(s, host+"="); ok {
				addrs = append(addrs, netip.MustParseAddr(addr))
			}
		}
		if addrs == nil {
			return nil, errors.New("no such host")
		}
		return addrs, nil
	}
	return in
}

func newLocator(t *testing.T, join, nodes string) locator {
	cfg := config.Default()
	seeds, err := gossipSeeds(strings.Fields(join), 7946)
	check(t, err)
	return locator{cfg: &cfg, name: "me", join: seeds, nodes: strings.Fields(nodes)}
}

func listening(p placement) string {
	var addrs []string
	for _, a := range p.Listen {
		addrs = append(addrs, a.Addr().String())
	}
	return strings.Join(addrs, " ")
}

const twoNetworks = "eno1=198.51.100.10/24* eno2=10.1.0.1/24"

func TestControlAddress(t *testing.T) {
	for name, x := range map[string]struct{ links, names, join, nodes, want string }{
		"head node":                  {twoNetworks, "me=10.1.0.1", "me", "", "10.1.0.1"},
		"head named by address":      {twoNetworks, "n1=10.1.0.11", "198.51.100.10", "n1", "198.51.100.10"},
		"head whose name is outside": {twoNetworks, "me=198.51.100.10 n1=10.1.0.11", "me", "n1", "10.1.0.1 198.51.100.10"},
		"head whose name is local":   {twoNetworks, "me=127.0.1.1 n1=10.1.0.11", "me", "n1", "10.1.0.1"},
		"head with two records":      {twoNetworks, "me=198.51.100.10 me=10.1.0.1", "me", "", "10.1.0.1 198.51.100.10"},
		"head and nodes on a fabric": {twoNetworks + " ib0=10.2.0.1/24", "me=10.1.0.1", "me", "10.2.0.11", "10.1.0.1"},
		"login node":                 {twoNetworks, "head=10.1.0.2 me=198.51.100.10", "head", "", "10.1.0.1"},
		"no default route":           {"docker0=172.17.0.1/16 eno1=10.1.0.11/24", "head=10.1.0.1", "head", "", "10.1.0.11"},
		"name on the fabric":         {"ib0=10.2.0.11/24 eno1=10.1.0.11/24*", "head=10.1.0.1 me=10.2.0.11", "head", "", "10.1.0.11"},
		"routed controller":          {"ib0=10.2.0.11/24 eno1=10.1.0.11/24*", "", "10.9.0.1", "", "10.1.0.11"},
		"dual stack":                 {"e=fd00::11/64 e=10.1.0.11/24*", "head=fd00::1 head=10.1.0.1", "head", "", "10.1.0.11"},
		"IPv6 cluster":               {"eno1=198.51.100.10/24* e=fd00::11/64", "", "[fd00::1]:7946", "", "fd00::11"},
		"no gossip":                  {twoNetworks, "me=10.1.0.1", "", "", "10.1.0.1"},
		"nothing known":              {twoNetworks, "", "", "", "198.51.100.10"},
		"nothing known, no route":    {"a=10.1.0.11/24 b=10.2.0.11/24", "", "", "", "10.1.0.11"},
		"no network yet":             {"", "head=10.1.0.1", "head", "", "127.0.0.1"},
	} {
		p := newLocator(t, x.join, x.nodes).place(t.Context(), fakeNode(x.links, x.names), placement{})
		if got := listening(p); got != x.want || p.Gossip.Addr() != p.Listen[0].Addr() || len(p.Aliases) != len(p.Listen)-1 || (p.problem != nil) != (x.links == "") {
			t.Errorf("%s: %+v, want %s", name, p, x.want)
		}
	}
}

func TestNameServerOutageMovesNothing(t *testing.T) {
	l := newLocator(t, "head", "")
	guess := l.place(t.Context(), fakeNode(twoNetworks, ""), placement{})
	found := l.place(t.Context(), fakeNode(twoNetworks, "head=10.1.0.2"), guess)
	outage := l.place(t.Context(), fakeNode(twoNetworks, "me=198.51.100.10"), found)
	if guess.located || listening(found) != "10.1.0.1" || listening(outage) != "10.1.0.1" {
		t.Errorf("at first %+v, then %+v, in the outage %+v", guess, found, outage)
	}
}

func TestDataNetworks(t *testing.T) {
	const node, head = "eno1=10.1.0.11/24 ib0=10.2.0.11/24", "eno1=10.1.0.1/24"
	for name, x := range map[string]struct {
		links, data, schedulers, listen, ranges string
		problem                                 bool
	}{
		"on the fabric":       {node, "ib0", "", "10.2.0.11 10.1.0.11", "[10.2.0.0/24]", false},
		"with a seed off it":  {node, "ib0 10.1.0.1", "", "10.2.0.11 10.1.0.11", "[10.2.0.0/24 10.1.0.1/32]", false},
		"that seed":           {head, "ib0 10.1.0.1", "", "10.1.0.1", "[10.1.0.1/32]", false},
		"the controller":      {head, "ib0", "me", "10.1.0.1", "[127.0.0.1/8]", false},
		"the fabric is late":  {head, "10.2.0.0/16", "", "10.1.0.1", "[10.2.0.0/16 127.0.0.1/8]", true},
		"without the setting": {node, "", "", "10.1.0.11", "[]", false},
	} {
		l := newLocator(t, "10.1.0.1", "")
		l.cfg.Network.Data, l.cfg.Cluster.Schedulers = strings.Fields(x.data), strings.Fields(x.schedulers)
		p := l.place(t.Context(), fakeNode(x.links, ""), placement{})
		if listening(p) != x.listen || fmt.Sprint(p.ranges) != x.ranges || (p.problem != nil) != x.problem {
			t.Errorf("%s: %+v", name, p)
		}
	}
}

func TestLargeClustersShareJoins(t *testing.T) {
	var nodes []slurm.Node
	for i := range 400 {
		nodes = append(nodes, slurm.Node{Name: fmt.Sprint("n", i), Addr: fmt.Sprint("a", i)})
	}
	if got := joinHelpers(nodes, "n1", 9); !slices.Equal(got, []string{"a128:9", "a256:9", "a384:9"}) {
		t.Errorf("of 400 nodes: %q", got)
	}
	if got := append(joinHelpers(nodes, "n256", 9), joinHelpers(nodes[:128], "n1", 9)...); got != nil {
		t.Errorf("for a helper, and in a small cluster: %q", got)
	}
}
