package resolve

import (
	"testing"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/wiretest"
	"github.com/muster-hpc/muster/peer"
)

func TestWire(t *testing.T) {
	wiretest.RPC(t, arrayRPC)
	wiretest.RPC(t, probeRPC)
	wiretest.RPC(t, verdictRPC)
	wiretest.RPC(t, decideRPC)
	wiretest.RPC(t, outcomeRPC)
	wiretest.RPC(t, refusalRPC)
	wiretest.RPC(t, peer.Question[[]byte, []byte](SpecRPC)) // its request is that of the Stage RPC
	wiretest.Golden(t, "order-id", Request{Job: "1", Image: "image", Platform: "linux/arm64", UID: 7, Layers: 2}.ID())
	wiretest.Golden(t, "spec-final", string(new(Resolver).final(&control.Error{Text: "text", Code: 3})))
}
