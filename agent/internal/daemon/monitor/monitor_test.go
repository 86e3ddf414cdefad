package monitor

import (
	"context"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/telemetry"
	"github.com/muster-hpc/muster/agent/internal/swarm/wiretest"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/peer"
)

func TestWire(t *testing.T) {
	wiretest.RPC(t, statusRPC)
	wiretest.RPC(t, callBackRPC)
}

func TestCluster(t *testing.T) {
	st, err := store.Open(t.TempDir()+"/s", store.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer st.Close()
	network, roster := peer.NewMemory(), new(peer.Roster)
	var self *Monitor
	var withPolicy atomic.Value // a node's name
	for i, name := range []string{"a", "down", "draining", "old", "skewed"} {
		server := peer.NewServer(network.Host(name), nil, peer.ServerOptions{})
		defer server.Close()
		client := peer.NewClient(network.Host(name), peer.ClientOptions{})
		defer client.Close()
		cfg := Config{
			Node:    cluster.New(cluster.Options{Name: name, Client: client, Server: server, Log: telemetry.New(name, nil, nil)}),
			Version: "new", Store: st,
			Load: func() Load { return Load{Jobs: i, Draining: name == "draining", HasPolicy: withPolicy.Load() == name} },
		}
		switch name {
		case "a":
			self = New(cfg)
			self.Watch(roster)
		case "draining":
			New(cfg)
		case "skewed":
			peer.Handle(server, statusRPC, func(context.Context, string, struct{}) (control.NodeStatus, error) {
				return control.NodeStatus{State: control.NodeUp, Time: time.Now().Add(time.Hour)}, nil
			})
		}
		addr := fmt.Sprintf("127.0.0.%d:1", i+1)
		if _, err := server.Listen(addr); err != nil {
			t.Fatal(err)
		}
		roster.Set(peer.Member{Name: name, Version: "gossiped", Data: netip.MustParseAddrPort(addr)})
	}
	network.Cut("down")
	roster.Remove("down")

	var got []string
	for _, n := range append(self.Cluster(t.Context(), nil), self.Cluster(t.Context(), []string{"typo=127.0.0.9:1"})...) {
		got = append(got, fmt.Sprintf("%s %s %s jobs=%d problems=%d", n.Host, n.State, n.Version, n.Jobs, len(n.Problems)))
	}
	want := []string{
		"a up new jobs=0 problems=0",
		"down unreachable gossiped jobs=0 problems=2",
		"draining draining new jobs=2 problems=0",
		"old unknown gossiped jobs=0 problems=1",
		"skewed up gossiped jobs=0 problems=1",
		"typo unreachable  jobs=0 problems=1",
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %q\nwant %q", got, want)
	}

	withPolicy.Store("draining")
	for _, n := range self.Cluster(t.Context(), nil) {
		lacksPolicy := n.Host != "draining" && n.Host != "down"
		if slices.Contains(n.Problems, "no policy.command, unlike draining") != lacksPolicy {
			t.Errorf("%s: %q", n.Host, n.Problems)
		}
	}
}

type certificate struct{ left, lifetime time.Duration }

func (c certificate) Expires() time.Time { return time.Now().Add(c.left) }
func (c certificate) RenewAt() time.Time { return c.Expires().Add(-c.lifetime / 3) }
func (c certificate) IsRevoked() bool    { return c.lifetime == 0 }

func TestCertificateProblem(t *testing.T) {
	const day = 24 * time.Hour
	for c, want := range map[certificate]string{
		{30 * day, 365 * day}: "",
		{13 * day, 365 * day}: "certificate expires",
		{day, 3 * day}:        "",
		{day / 4, 3 * day}:    "certificate expires",
		{day, 0}:              "certificate revoked",
		{-day, 3 * day}:       "certificate expired",
	} {
		if got := certificateProblem(c); !strings.HasPrefix(got, want) || (got == "") != (want == "") {
			t.Errorf("%+v: got %q, want %q", c, got, want)
		}
	}
}
