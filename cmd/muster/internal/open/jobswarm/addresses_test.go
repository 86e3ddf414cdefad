package jobswarm

import (
	"context"
	"errors"
	"net/netip"
	"os"
	"strings"
	"sync"
	"testing"

	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
)

func TestNodesMeetWithoutDNSNames(t *testing.T) {
	t.Setenv("XDG_STATE_HOME", t.TempDir())
	lookup, subnets := lookupHost, ownSubnets
	defer func() { lookupHost, ownSubnets = lookup, subnets }()
	lookupHost = func(context.Context, string, string) ([]netip.Addr, error) { return nil, errors.New("no such host") }
	ownSubnets = func() []netip.Prefix { return []netip.Prefix{netip.MustParsePrefix("127.0.0.1/8")} }
	nodes := []string{"a", "b", "c", "d", "e"}
	var tasks sync.WaitGroup
	for i, node := range nodes {
		r := newRendezvous(launch.Launch{Job: "job", Nodes: nodes, Self: node}, "no names", nil, usablePorts(os.Environ()))
		defer r.coordinate()()
		tasks.Go(func() {
			members, err := r.register(t.Context(), registration{Node: i, Port: 1})
			if len(members.Addrs) != len(nodes) {
				t.Errorf("node %s has met %v: %v", node, members, err)
			}
		})
	}
	tasks.Wait()
}

func TestAdviceWithoutDNSNamesOrAWritableHome(t *testing.T) {
	if testing.Short() {
		t.Skip("waits for an absent node")
	}
	t.Setenv("XDG_STATE_HOME", os.DevNull)
	lookup := lookupHost
	defer func() { lookupHost = lookup }()
	lookupHost = func(context.Context, string, string) ([]netip.Addr, error) { return nil, errors.New("no such host") }
	r := newRendezvous(launch.Launch{Job: "job", Nodes: []string{"a", "b"}, Self: "a"}, "no home", nil, usablePorts(os.Environ()))
	defer r.coordinate()()
	_, err := r.register(t.Context(), registration{Port: 1})
	if !errors.Is(err, ErrNoPeers) || !strings.Contains(Advice(err), "names do not resolve, and the home directory is not writable") {
		t.Errorf("got %v", err)
	}
}
