package policy

import "testing"

// Package swarm tests the schedules of real requests. This test covers the cases that the swarm test cannot set up on every machine.
func TestScheduleOf(t *testing.T) {
	var (
		mount     = Traits{Awaited: true, Served: true, Mounts: true, Lazy: true}
		container = Traits{Awaited: true, Served: true, Mounts: true, Lazy: true, Unscheduled: true}
		member    = Traits{Awaited: true, Lazy: true, Member: true}
		indexed   = Layers{Indexed: true}
		sif       = Layers{Indexed: true, Local: true, PlainFile: true}
		directory = Layers{Indexed: true, Local: true}
	)
	for name, c := range map[string]struct {
		traits Traits
		state  State
		want   Schedule
	}{
		"lazy mount":              {mount, State{Claimed: true}, Schedule{}},
		"complete image":          {Traits{Awaited: true, Served: true, Mounts: true}, State{Claimed: true}, Schedule{}},
		"container":               {container, State{Claimed: true, Layers: indexed}, Schedule{AfterStartup: true, VerifyLater: true}},
		"evicted metadata":        {container, State{Claimed: true, Layers: indexed, MountBlocked: true}, Schedule{VerifyLater: true}},
		"complete, with an index": {Traits{Awaited: true, Served: true, Mounts: true}, State{Claimed: true, Layers: indexed}, Schedule{}},
		"own indexes only":        {container, State{Claimed: true, Layers: indexed, RebuildsIndex: true}, Schedule{}},
		"member with a SIF":       {member, State{Claimed: true, Layers: sif}, Schedule{OnDemand: true}},
		"member with a directory": {member, State{Claimed: true, Layers: directory}, Schedule{}},
	} {
		if got := ScheduleOf(c.traits, c.state); got != c.want {
			t.Errorf("%s: got %+v, want %+v", name, got, c.want)
		}
	}
}
