package agent_test

import (
	"math"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/report"
)

// One node of a step pulls, and two others wait for its file.
func TestWaitForAnotherTaskCountsInJobAndPeriod(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		j := newTimedJob(t, false)
		time.Sleep(8 * time.Second)
		for _, n := range j.nodes[:2] {
			q := control.OwnWaitRequest{Stage: j.request, OtherTask: 7 * time.Second}
			q.Stage.Waited = time.Second
			j.must(n.client.OwnWait(t.Context(), q))
		}
		var stages []control.Record
		var hosts []control.HostRecords
		j.must(j.controller.client.Records(t.Context(), control.RecordsRequest{Job: timedJobName}, func(e control.RecordsEvent) {
			stages, hosts = append(stages, e.Stages...), append(hosts, e.Hosts...)
		}))
		all, err := report.OfJob(stages, hosts, 0)
		j.must(err)
		if r := all[0]; len(all) != 1 || math.Abs(r.Waiting-16) > 0.1 || len(r.Silent) > 0 || len(report.Events(r, report.Site{})) > 0 {
			t.Errorf("%d reports; the first: %+v", len(all), r)
		}
		c := report.NewCollector(j.since)
		j.must(j.controller.client.Records(t.Context(), control.RecordsRequest{Since: j.since}, func(e control.RecordsEvent) {
			for _, h := range e.Hosts {
				c.Add(h)
			}
		}))
		if p := c.Period(0); math.Abs(p.NodeHours*3600-16) > 0.1 || p.Incomplete > 0 {
			t.Errorf("%+v", p)
		}
	})
}
