package pullthrough

import (
	"testing"

	"github.com/muster-hpc/muster/agent/internal/swarm/wiretest"
)

func TestWire(t *testing.T) {
	wiretest.RPC(t, leaseRPC)
	wiretest.RPC(t, manifestRPC)
}
