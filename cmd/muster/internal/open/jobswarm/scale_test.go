package jobswarm

import (
	"net"
	"os"
	"testing"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/peer"
)

// The nodes meet over TCP, but their members use a network in memory: one machine cannot complete the TLS handshakes of
// so many nodes within the timeouts.
func TestManyMembersShareOnePull(t *testing.T) {
	if os.Getenv("MUSTER_LONG") == "" {
		t.Skip("runs 256 members; set MUSTER_LONG=1")
	}
	t.Setenv("XDG_CONFIG_HOME", t.TempDir())
	t.Setenv("XDG_STATE_HOME", t.TempDir())
	lookupHost = countLookup
	network := peer.NewMemory()
	t.Cleanup(func() { startMember = agent.Join })
	startMember = func(o agent.MemberOptions) (*agent.Member, error) {
		o.Network, o.Listen = network.Host(o.Name), "127.0.0.1"+o.Listen
		port, err := net.Listen("tcp", o.Listen) // keeps it unique, and answers awaitDeparture
		if err != nil {
			return nil, err
		}
		t.Cleanup(func() { port.Close() })
		return agent.Join(o)
	}
	s := newStep(t, 256)
	s.expectOnePull(s.nodes)
}
