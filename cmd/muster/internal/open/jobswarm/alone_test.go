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

	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
)

func TestNodeThatWasAloneOnlyLooksForOthers(t *testing.T) {
	// An earlier test may have set lookupHost to countLookup, which needs a counter in the context.
	ctx := context.WithValue(t.Context(), lookupsKey{}, new(atomic.Int32))
	nodes := []string{"127.0.0.1", "127.0.0.2"}
	var j Options
	rendezvousOn := func(node int, image string) *rendezvous {
		return newRendezvous(launch.Launch{Nodes: nodes, Self: nodes[node]}, image, nil, usablePorts(os.Environ()))
	}
	// registersAlone calls register on node 0 while node 1 is absent. It returns true if node 0 tried to register, and false if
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
		if _, err := j.register(ctx, r, registration{Port: 1}); !errors.Is(err, ErrNoPeers) {
			t.Errorf("%s: got %v", image, err)
		}
		listener.Close()
		return <-accepted
	}
	for _, j.Brief = range []bool{false, true} {
		if registersAlone(fmt.Sprint(j.Brief)) == j.Brief {
			t.Errorf("brief: %v; want a full wait only without it", j.Brief)
		}
	}

	own, other := rendezvousOn(0, "common"), rendezvousOn(1, "common")
	defer own.coordinate()()
	defer other.coordinate()()
	var second sync.WaitGroup
	second.Go(func() { _, _ = other.register(ctx, registration{Node: 1, Port: 2}) })
	members, err := j.register(ctx, own, registration{Port: 1})
	second.Wait()
	if err != nil || len(members.Addrs) != 2 {
		t.Errorf("an image that both nodes want has the members %v: %v", members, err)
	}
}
