package cluster

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// However many nodes hold a blob, the directory hears from few of them, and always lists some.
func TestAnnouncementsAreBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		table, keys, lookups := peer.NewHolderTable(0), []ztoc.Digest{ztoc.DigestOf(nil)}, 0
		find := func(keys []ztoc.Digest) map[ztoc.Digest][]peer.Host {
			lookups++
			a, _ := table.Find(t.Context(), "", peer.HoldersAsk{Digests: keys})
			return a.Holders
		}
		nodes := make([]schedule, 1000)
		for minute := range 120 {
			lookups = 0
			for i := range nodes {
				s := &nodes[i]
				s.self, s.find = fmt.Sprint("n", i), find
				due := s.due(keys, i >= EnoughHolders, len(nodes))
				if _, err := table.Announce(t.Context(), s.self, peer.Announcement{Digests: due, TTL: policy.HolderTTL}); err != nil {
					t.Fatal(err)
				}
			}
			if listed := len(find(keys)[keys[0]]); listed < EnoughHolders || lookups > 150 {
				t.Fatalf("minute %d: %d holders are listed, %d asked", minute, listed, lookups)
			}
			time.Sleep(time.Minute)
		}
	})
}

func TestLocate(t *testing.T) {
	var queries atomic.Int64
	n := &Node{Options: Options{Port: 7, Timeout: time.Minute}}
	n.lookupIP = func(_ context.Context, _, name string) ([]netip.Addr, error) {
		if queries.Add(1); name == "unknown" {
			return nil, errors.New("no such host")
		}
		return []netip.Addr{netip.MustParseAddr("192.0.2.1")}, nil
	}
	var hosts []peer.Host
	for _, s := range []string{"unknown", "a", "b=192.0.2.2:8"} {
		h, err := n.Parse(s)
		if hosts = append(hosts, h); err != nil || queries.Load() > 0 {
			t.Fatalf("%s: %v after %d queries", s, err, queries.Load())
		}
	}
	got, err := n.LocateAll(t.Context(), hosts)
	if err == nil || !slices.Equal(got, []peer.Host{hosts[0], {Name: "a", Addr: "192.0.2.1:7"}, hosts[2]}) {
		t.Errorf("%v, %v", got, err)
	}
	if h, err := n.Lookup(t.Context(), "a"); err != nil || h != got[1] || queries.Load() != 2 {
		t.Errorf("%v, %v after %d queries", h, err, queries.Load())
	}
}
