package cluster

import (
	"testing"

	"github.com/muster-hpc/muster/agent/internal/swarm/wiretest"
)

func TestWire(t *testing.T) {
	wiretest.RPC(t, pingRPC)
	wiretest.RPC(t, joinRPC)
	wiretest.Golden(t, "pull-key", PullKey("registry.example", "layer"))
}
