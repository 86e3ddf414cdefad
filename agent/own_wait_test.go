package agent_test

import (
	"math"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/report"
)

// One node of a step pulls, and two others wait for its file, and copy it.
func TestWaitForAnotherTaskCountsInJobAndPeriod(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		j := newTimedJob(t, false)
		time.Sleep(8 * time.Second)
		for _, n := range j.nodes[:2] {
			q := control.OwnWaitRequest{Stage: j.request, OtherTask: 5 * time.Second, Copy: 2 * time.Second}
			q.Stage.Waited = time.Second
			j.must(n.client.OwnWait(t.Context(), q))
		}
		stages, hosts := j.records(control.RecordsRequest{Job: timedJobName})
		all, err := report.OfJob(stages, hosts, 0)
		j.must(err)
		if r := all[0]; len(all) != 1 || math.Abs(r.Waiting-16) > 0.1 || len(r.Silent) > 0 || len(report.Events(r, report.Site{})) > 0 {
			t.Errorf("%d reports; the first: %+v", len(all), r)
		}
		if p := j.period(); math.Abs(p.NodeHours*3600-16) > 0.1 || p.Incomplete > 0 {
			t.Errorf("%+v", p)
		}
	})
}
