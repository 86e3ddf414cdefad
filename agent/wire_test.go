package agent

import (
	"testing"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/wiretest"
)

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
	wiretest.Message[control.ReadWaitRequest](t, "control-ReadWaitRequest")
	wiretest.Message[control.OwnWaitRequest](t, "control-OwnWaitRequest")
	wiretest.Message[control.RemoveRequest](t, "control-RemoveRequest")
	wiretest.Message[control.Error](t, "control-Error")
}
