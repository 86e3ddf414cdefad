package peer

import (
	"errors"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

// startCluster starts hosts that join the first. stop must be called.
func startCluster(t *testing.T, n *memNet, hosts int) (g []*Gossip, stop func()) {
	for i := range hosts {
		g = append(g, n.start(t, GossipOptions{Self: memberAt(i), Seeds: SeedList(memberAt(0).Control.String())}))
	}
	return g, func() {
		for _, x := range g {
			x.Close()
		}
		time.Sleep(time.Minute) // memberlist's goroutines end with their timers
	}
}

// The times in these tests are simulated, and shorter than a comparison of lists or the detection of a failure.
func TestGossipFollowsAddressChange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newMemNet()
		g, stop := startCluster(t, n, 3)
		defer stop()
		time.Sleep(3 * time.Second)
		knownAs := func(want Member) {
			t.Helper()
			for i, x := range g {
				if got, _ := x.Lookup(want.Name); got != want || count(x) != len(g) {
					t.Errorf("host %d knows %d members, and %+v; want %+v", i, count(x), got, want)
				}
			}
		}
		m := memberAt(2)
		knownAs(m)
		m.Data = memberAt(50).Data
		if err := g[2].Move(m.Control, nil, m.Data); err != nil {
			t.Fatal(err)
		}
		time.Sleep(3 * time.Second)
		knownAs(m)

		// The only seed moves, and its old address is gone before it notices.
		m = memberAt(0)
		n.split(func(from, to string) bool { return slices.Contains([]string{from, to}, memberAt(0).Control.String()) })
		m.Control = memberAt(60).Control
		if err := g[0].Move(m.Control, nil, m.Data); err != nil {
			t.Fatal(err)
		}
		time.Sleep(10 * time.Second)
		knownAs(m)
		g[0].Close()
		if err := g[0].Move(memberAt(0).Control, nil, m.Data); !errors.Is(err, ErrClosed) {
			t.Errorf("after Close: %v", err)
		}
	})
}

func TestGossipReportsJoinFailure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n, seeds := newMemNet(), SeedList(memberAt(0).Control.String())
		waiting := memberAt(2)
		waiting.Control = netip.MustParseAddrPort("127.0.0.1:7946")
		early := n.start(t, GossipOptions{Self: memberAt(1), Seeds: seeds})
		local := n.start(t, GossipOptions{Self: waiting, Seeds: seeds})
		time.Sleep(time.Second)
		if err := early.JoinError(); err == nil || !strings.Contains(err.Error(), "no route to 10.0.0.0:7946") {
			t.Errorf("without its seed: %v", err)
		}
		g, stop := startCluster(t, n, 1)
		defer stop()
		defer early.Close()
		defer local.Close()
		time.Sleep(time.Minute)
		if err := errors.Join(early.JoinError(), g[0].JoinError()); err != nil || count(g[0]) != 2 {
			t.Errorf("with its seed: %v, %d members", err, count(g[0]))
		}
		if err := local.JoinError(); err == nil || !strings.Contains(err.Error(), "loopback") {
			t.Errorf("a host must not advertise loopback: %v", err)
		}
	})
}

func TestTuningBoundsProbes(t *testing.T) {
	for _, hosts := range []int{2, 128, 513, 1000, 2000} {
		if probe := tuningFor(hosts).Probe; probe < 5*time.Second || float64(hosts)/probe.Seconds() > 200 {
			t.Errorf("%d hosts each probe every %v", hosts, probe)
		}
	}
}
