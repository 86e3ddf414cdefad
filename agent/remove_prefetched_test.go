package agent_test

import (
	"slices"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
)

func TestWithdrawnPrefetchCanBeRemoved(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		j := newTimedJob(t, false)
		j.prefetch(time.Minute)
		_, err := j.controller.client.Unstage(t.Context(), control.UnstageRequest{Job: timedJobName, Announced: true, Over: true})
		j.must(err)
		time.Sleep(time.Minute)
		results, err := j.controller.client.Remove(t.Context(), control.RemoveRequest{Images: []string{j.image}})
		j.must(err)
		if removed := slices.DeleteFunc(results, func(r control.Removal) bool { return len(r.Removed) == 0 }); len(removed) != len(j.nodes) {
			t.Errorf("removed on %+v", removed)
		}
		j.must(j.proxy.Down())
		for _, n := range j.nodes {
			q := control.StageRequest{Job: "next", Image: j.image, Ready: control.Mounted, UID: -1, Here: true, NoMount: true}
			r, err := n.client.Stage(t.Context(), q, nil)
			if err != nil || r.Failed == 0 || r.Hosts[0].Offline {
				t.Errorf("in an outage, %s takes the removed image for cached: %+v, %v", n.name, r, err)
			}
		}
	})
}
