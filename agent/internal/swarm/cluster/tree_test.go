package cluster

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/internal/swarm/telemetry"
	"github.com/muster-hpc/muster/peer"
)

// Node 0 would lead the first group but is down, and the last node is not one of the job's.
func TestTree(t *testing.T) {
	const size = 300
	tree := Tree[string, string]{Name: "Tree", MaxAnswer: 1 << 20, Timeout: time.Minute}
	network, log := peer.NewMemory(), slog.New(slog.DiscardHandler)
	var hosts []peer.Host
	for i := range size {
		hosts = append(hosts, peer.Host{Name: fmt.Sprint("n", i), Addr: fmt.Sprint("n", i, ":1")})
	}
	var mu sync.Mutex
	children := map[string]int{}
	var root *Node
	for _, h := range hosts[1:] {
		n := New(Options{
			Name: h.Name, Log: telemetry.New(h.Name, log, log), Timeout: time.Minute,
			Client: peer.NewClient(network.Host(h.Name), peer.ClientOptions{}),
			Server: peer.NewServer(network.Host(h.Name), peer.NotHere{}, peer.ServerOptions{}),
		})
		defer n.Close()
		tree.Handle(n, func(_ context.Context, from, q string) ([]peer.Host, func() (string, error), error) {
			mu.Lock()
			defer mu.Unlock()
			children[from]++
			return hosts[:size-1], func() (string, error) { return q + h.Name, nil }, nil
		})
		if root = n; n.Listen(h.Addr) != nil {
			t.Fatal("cannot listen")
		}
	}
	answers := tree.Ask(t.Context(), root, hosts, "from ", 0)
	for i, h := range hosts {
		if got, ok := answers[h.Name]; ok != (i > 0 && i < size-1) || ok && got != "from "+h.Name {
			t.Errorf("%s: %q, %v", h.Name, got, ok)
		}
	}
	for name, n := range children {
		if n > treeFanOut {
			t.Errorf("%s contacted %d nodes", name, n)
		}
	}
}
