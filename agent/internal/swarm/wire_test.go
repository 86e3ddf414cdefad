package swarm

import (
	"encoding/json"
	"testing"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/authz"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/wiretest"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

func TestWire(t *testing.T) {
	wiretest.RPC(t, stageRPC)
	wiretest.RPC(t, stateRPC)
	wiretest.RPC(t, unstageRPC)
	wiretest.RPC(t, announceRPC)
	wiretest.RPC(t, neededRPC)
	wiretest.RPC(t, removeRPC)
	wiretest.RPC(t, seedLeaseRPC)
	wiretest.Golden(t, "peer-StageTree", map[string]any{
		"rpc": stageTree, "request": cluster.TreeRequest[json.RawMessage]{Request: []byte("{}"), To: []string{"a"}},
		"response": map[string]struct{}{"a": {}},
	})
	wiretest.RPC(t, peer.Question[cluster.TreeRequest[stateRequest], map[string]stateResponse](stateTree))
	wiretest.RPC(t, peer.Question[cluster.TreeRequest[unstageRequest], map[string]control.UnstagedHost](unstageTree))
	wiretest.RPC(t, peer.Begin)
	wiretest.RPC(t, peer.Tell)
	wiretest.RPC(t, peer.Holders)
	wiretest.RPC(t, peer.Announce)
	d := ztoc.DigestOf(nil)
	spec := &planner.JobSpec{
		Planner: 5, Job: "1", Image: "image", Manifest: d, Access: []byte("grant"),
		Hosts: []planner.Host{{Name: "a", Addr: "a:1", Seed: true}, {Name: "b", Addr: "b:1", Group: "rack"}, {Name: "c", Addr: "c:1", Slow: true}},
		Blobs: []planner.Blob{{BlobRef: ztoc.BlobRef{Digest: d, Size: 8192}, First: []ztoc.Range{{End: 4096}}}},
	}
	encoded, err := spec.Encode()
	if err != nil {
		t.Fatal(err)
	}
	wiretest.Golden(t, "spec", map[string][]byte{"encoded": encoded, "token": authz.TokenFor(spec, 1)})
}
