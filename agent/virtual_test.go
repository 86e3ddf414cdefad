package agent_test

import (
	"context"
	"net"
	"net/http"
	"net/netip"
	"path/filepath"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-containerregistry/pkg/v1/remote"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/memnet"
	"github.com/muster-hpc/muster/internal/seam"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/tests/registry"
	"github.com/muster-hpc/muster/ztoc"
)

// The hosts of a virtual world that run no agent.
const (
	registryHost = "registry"
	testHost     = "test" // pushes images, and serves world.direct
)

// defaultLink is 10 Gbit/s Ethernet, with a round trip of 0.2 ms between two hosts.
var defaultLink = memnet.Link{Rate: 10 * registry.Gbit, Latency: 50 * time.Microsecond}

// virtualTests has the tests that are in inVirtualTime, as keys.
var virtualTests sync.Map

// inVirtualTime runs a test in a synctest bubble, where newWorld uses an in-memory network and the default timeouts. See
// docs/internals/virtual-time.md.
func inVirtualTime(t *testing.T, test func(*testing.T)) {
	skipWholeAgentsIfShort(t)
	createSharedCodecs(t)
	now := time.Now().Round(0)
	synctest.Test(t, func(t *testing.T) {
		time.Sleep(time.Until(now)) // a bubble starts in 2000, but files have real times
		virtualTests.Store(t, true)
		t.Cleanup(func() {
			virtualTests.Delete(t)
			time.Sleep(10 * time.Minute) // a goroutine that outlasts this has leaked, and synctest reports it
		})
		test(t)
	})
}

// runInVirtualTime is t.Run for a subtest in virtual time. A bubble cannot contain subtests.
func runInVirtualTime(t *testing.T, name string, test func(*testing.T)) {
	t.Run(name, func(t *testing.T) { inVirtualTime(t, test) })
}

var sharedCodecs sync.Once

// createSharedCodecs makes ztoc create its process-wide zstd encoder and decoder outside any bubble. They contain channels, and a
// channel that one bubble has created is fatal to use anywhere else.
func createSharedCodecs(t *testing.T) {
	sharedCodecs.Do(func() {
		blob, err := layer(t, 1, 1<<20).Compressed()
		if err != nil {
			t.Fatal(err)
		}
		defer blob.Close()
		index, _, err := ztoc.Build(blob, ztoc.BuildOptions{SpanSize: 64 << 10})
		if err == nil {
			_, err = index.Entries()
		}
		if err != nil {
			t.Fatal(err)
		}
	})
}

func (w *world) isVirtual() bool { return w.links != nil }

// createNetwork gives the world an in-memory network if its test is in virtual time.
func (w *world) createNetwork() {
	if _, virtual := virtualTests.Load(w.t); virtual {
		w.links = memnet.New(defaultLink)
		seam.Set(w.net, seam.Connect(w.links.Connect))
	}
	transport := &http.Transport{DialContext: func(ctx context.Context, network, addr string) (net.Conn, error) {
		return seam.Dial(ctx, w.sockets(testHost), &net.Dialer{}, network, addr)
	}}
	w.t.Cleanup(transport.CloseIdleConnections)
	w.http = &http.Client{Transport: transport}
}

// sockets returns those of a host, or nil on the real clock.
func (w *world) sockets(host string) seam.Sockets {
	if !w.isVirtual() {
		return nil
	}
	return w.links.Host(host)
}

// transport makes go-containerregistry use the world's network.
func (w *world) transport() remote.Option { return remote.WithTransport(w.http.Transport) }

// registryClient returns a client on a host. In virtual time it has the timeouts that 'muster agent' gives a job's client.
func (w *world) registryClient(host string, o origin.Options) (*origin.Client, error) {
	if w.isVirtual() {
		o.MaxWait, o.ResolveWait = 10*time.Second, 0
	}
	c, err := origin.New(o)
	if err == nil {
		seam.Set(c, w.sockets(host))
	}
	return c, err
}

// startRegistry starts an empty registry on a host. Requests to the address direct bypass its proxy and its link.
func (w *world) startRegistry(host string) (proxy *registry.Proxy, direct string) {
	dir, o := filepath.Join(w.dir, host), registry.Options{Referrers: true}
	if w.isVirtual() {
		handler, err := registry.NewHandler(dir, o)
		w.must(err)
		return w.startProxy(host, handler), w.startProxy(testHost, handler).Addr
	}
	s, err := registry.Start(dir, o)
	w.must(err)
	w.t.Cleanup(func() { s.Close() })
	return w.startProxy(host, s.Handler()), s.Addr
}

func (w *world) startProxy(host string, upstream http.Handler) *registry.Proxy {
	onHost := &struct {
		http.Handler
		seam.Slot[seam.Sockets]
	}{Handler: upstream}
	seam.Set(onHost, w.sockets(host))
	proxy, err := registry.StartProxy(onHost)
	w.must(err)
	w.t.Cleanup(func() { proxy.Close() })
	return proxy
}

// allowForLoad is for helpers that serve tests on both clocks. Only the real one needs longer timeouts.
func (w *world) allowForLoad(i int, o *agent.Options) {
	if w.isVirtual() {
		defaultTimeouts(i, o)
	} else {
		patient(i, o)
	}
}

// joinGossip gives the i-th agent of a virtual world a fixed address, and has it join the first two. Unlike member, it uses no TLS.
func (w *world) joinGossip(i int, o *agent.Options) {
	address := func(i int, port uint16) netip.AddrPort {
		return netip.AddrPortFrom(netip.AddrFrom4([4]byte{127, 1, byte(i >> 8), byte(i)}), port)
	}
	o.Listen = []string{address(i, 1).String()}
	o.Gossip = &peer.GossipOptions{
		Self: peer.Member{Control: address(i, 2)}, Keys: [][]byte{make([]byte, 32)},
		Seeds: peer.SeedList(address(0, 2).String(), address(1, 2).String()),
	}
	seam.Set(o.Gossip, w.sockets(o.Name))
}
