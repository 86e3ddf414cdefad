package jobswarm

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/report"
)

// An agent fails after 20 s, and a credential helper takes 5 s. Then the node's own start takes 2 s, and its member meets the others after 1 s.
func TestOwnStartCountsEachMomentOnce(t *testing.T) {
	const s = time.Second
	for _, c := range []struct {
		succeeds     bool
		member, want time.Duration
	}{{true, 9 * s, 27 * s}, {false, 9 * s, 35 * s}, {false, s / 5, 27 * s}} {
		synctest.Test(t, func(t *testing.T) {
			began := time.Now()
			time.Sleep(25 * s)
			own := NewOwnStart()
			member := control.Record{
				ID: "stage", Hosts: []string{"n1"}, Began: time.Now().Add(s), State: control.HostState{Host: "n1", Phase: control.PhaseDone},
				StartWait: &control.StartWait{Spans: []control.Phase{{End: c.member}}},
			}
			time.Sleep(2 * s)
			if c.succeeds {
				own.Succeed(began, control.StartWait{Spans: []control.Phase{{Name: control.PartResolve, End: time.Since(began)}}})
			} else {
				own.Fail()
			}
			record := beginEarlier(own.addTo(member), launch.Waited{FailedAgent: 20 * s, Lookup: 5 * s})
			r, err := report.Of(record, []control.HostRecords{{Host: "n1", Records: []control.Record{record}}}, 0)
			if err != nil || r.Waiting != c.want.Seconds() || !r.Began.Equal(began) {
				t.Errorf("%+v: %+v, %v", c, r, err)
			}
		})
	}
}
