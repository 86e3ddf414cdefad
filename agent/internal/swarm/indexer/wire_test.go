package indexer

import (
	"testing"

	"github.com/muster-hpc/muster/agent/internal/swarm/wiretest"
)

func TestWire(t *testing.T) {
	wiretest.RPC(t, indexRPC)
	wiretest.RPC(t, progressRPC)
	wiretest.Golden(t, "index-statement", string(statement("layer", "index")))
}
