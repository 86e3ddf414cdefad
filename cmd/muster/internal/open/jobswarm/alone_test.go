package jobswarm

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
)

func TestNodeThatWasAloneOnlyLooksForOthers(t *testing.T) {
	cache, err := store.Open(t.TempDir(), store.Options{AllowNetwork: true})
	must(t, err)
	defer cache.Close()
	// An earlier test may have set lookupHost to countLookup, which needs a counter in the context.
	ctx := context.WithValue(t.Context(), lookupsKey{}, new(atomic.Int32))
	nodes := []string{"127.0.0.1", "127.0.0.2"}
	j := Options{Launch: launch.Launch{Job: "job", Step: "0", Nodes: nodes, Self: nodes[0]}, Member: agent.MemberOptions{Store: cache}}
	rendezvousOn := func(node int, image string) *rendezvous {
		return newRendezvous(launch.Launch{Nodes: nodes, Self: nodes[node]}, image, nil, usablePorts(os.Environ()))
	}
	// registersAlone calls registerUnlessAlone on node 0 while node 1 is absent. It returns true if node 0 tried to register, and false if
	// node 0 gave up early.
	registersAlone := func(image string) bool {
		r := rendezvousOn(0, image)
		listener, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", r.coordinators[0].port))
		must(t, err)
		accepted := make(chan bool)
		go func() {
			conn, err := listener.Accept()
			if err == nil {
				_, _ = conn.Write(r.encode(roster{Addrs: map[int]netip.AddrPort{0: {}}}))
				_, _ = io.Copy(io.Discard, conn)
				conn.Close()
			}
			accepted <- err == nil
		}()
		if _, err := j.registerUnlessAlone(ctx, r, registration{Port: 1}); !errors.Is(err, ErrNoPeers) {
			t.Errorf("%s: got %v", image, err)
		}
		listener.Close()
		return <-accepted
	}
	if !registersAlone("first") || registersAlone("second") {
		t.Error("want a full wait for the first image only")
	}

	own, other := rendezvousOn(0, "common"), rendezvousOn(1, "common")
	defer own.coordinate()()
	defer other.coordinate()()
	var second sync.WaitGroup
	second.Go(func() { _, _ = other.register(ctx, registration{Node: 1, Port: 2}) })
	members, err := j.registerUnlessAlone(ctx, own, registration{Port: 1})
	second.Wait()
	if err != nil || len(members.Addrs) != 2 {
		t.Errorf("an image that both nodes want has the members %v: %v", members, err)
	}

	if !registersAlone("third") {
		t.Error("want a full wait after the nodes have met")
	}
	j.Launch.Step = "1"
	if !registersAlone("fourth") {
		t.Error("want a full wait in another step")
	}
}
