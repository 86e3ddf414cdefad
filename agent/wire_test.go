package agent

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
	wiretest.Message[record](t, "job-record")
	wiretest.Message[secretRecord](t, "secret-record")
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

// Hooks, commands and mount processes use the control socket.
func TestWireControl(t *testing.T) {
	wiretest.Message[control.StageRequest](t, "control-StageRequest")
	wiretest.Message[control.StageEvent](t, "control-StageEvent")
	wiretest.Message[control.UnstageRequest](t, "control-UnstageRequest")
	wiretest.Message[control.UnstageReply](t, "control-UnstageReply")
	wiretest.Message[control.SquashfsRequest](t, "control-SquashfsRequest")
	wiretest.Message[control.SquashfsReply](t, "control-SquashfsReply")
	wiretest.Message[control.StatusRequest](t, "control-StatusRequest")
	wiretest.Message[control.Status](t, "control-Status")
	wiretest.Message[control.PrestageRequest](t, "control-PrestageRequest")
	wiretest.Message[control.PrestageEvent](t, "control-PrestageEvent")
	wiretest.Message[control.ReadRequest](t, "control-ReadRequest")
	wiretest.Message[control.LeaseEvent](t, "control-LeaseEvent")
	wiretest.Message[control.TasksRequest](t, "control-TasksRequest")
	wiretest.Message[control.RecordsRequest](t, "control-RecordsRequest")
	wiretest.Message[control.RecordsEvent](t, "control-RecordsEvent")
	wiretest.Message[control.FirstReadRequest](t, "control-FirstReadRequest")
	wiretest.Message[control.Error](t, "control-Error")
}
