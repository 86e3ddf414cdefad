package agent_test

import (
	"fmt"
	"io"
	"net"
	"net/netip"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/peer"
)

// Bytes of images keep to network.data. A host that is named by its address on another network is not reached there.
func TestDataNetworkOnly(t *testing.T) {
	w := newWorld(t, 3<<20)
	data := []netip.Prefix{netip.MustParsePrefix("::1/128")}
	w.ca()
	nodes := make([]*node, 2)
	for i := range nodes {
		name := fmt.Sprintf("n%d", i)
		id, err := peer.LoadIdentity(w.issue(name, time.Hour))
		if err != nil {
			t.Fatal(err)
		}
		nodes[i] = w.start(name, func(o *agent.Options) {
			o.Data, o.Network, o.Listen, o.Absent = data, peer.NewTCP(id, peer.TCPOptions{Data: data}), []string{"[::1]:0"}, time.Second
		})
	}
	// The management network leads to n1 too.
	management, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer management.Close()
	var used atomic.Int64
	go func() {
		for {
			c, err := management.Accept()
			if err != nil {
				return
			}
			used.Add(1)
			go func() {
				defer c.Close()
				if to, err := net.Dial("tcp", nodes[1].agent.Addr()); err == nil {
					defer to.Close()
					go io.Copy(to, c)
					io.Copy(c, to)
				}
			}()
		}
	}()
	stage := func(job, addr string) *control.Report {
		return w.stage(nodes[0], 2, func(q *control.StageRequest) {
			q.Job, q.Hosts = job, []string{"n0=" + nodes[0].agent.Addr(), "n1=" + addr}
		})
	}
	r := stage("management", management.Addr().String())
	if h := r.Hosts[1]; r.Failed != 1 || !strings.Contains(h.Error, "network.data") || used.Load() > 0 {
		t.Errorf("%d connections over the management network: %+v", used.Load(), h)
	}
	if r := stage("data", nodes[1].agent.Addr()); r.Failed > 0 || r.Hosts[1].Bytes.Peer == 0 {
		t.Errorf("over the data network: %+v", r)
	}
}
