package report_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/report"
)

// withOneLateMount returns a job whose last node needs 7 s to mount. The others need 1 s, and their reads then wait during a period.
func withOneLateMount(reads control.Phase) (control.Record, []control.HostRecords) {
	stage, hosts := stageOf(4)
	stage.Asked = control.Mounted
	for i := range hosts {
		r := &hosts[i].Records[0]
		r.Began, r.State.Took, r.State.Phases, r.Work = began, second, nil, control.Work{}
		r.State.Bytes, r.Waits = control.Sources{Origin: 30e6, Peer: 60e6}, control.Waits{Reads: reads.End - reads.Start}
		r.StartWait = &control.StartWait{Spans: []control.Phase{{End: second}}, Reads: []control.Phase{reads}}
	}
	late := &hosts[3].Records[0]
	late.State.Took, late.State.Bytes, late.Waits = 7*second, control.Sources{Peer: 90e6}, control.Waits{}
	late.StartWait = &control.StartWait{Spans: []control.Phase{{End: 7 * second}}}
	return stage, hosts
}

func TestReadsAndWaitsForOtherNodesCountOnce(t *testing.T) {
	for reads, want := range map[control.Phase]float64{
		{Start: second, End: 7 * second}:      4 * 7,
		{Start: 3 * second, End: 9 * second}:  4*7 + 3*2,
		{Start: 7 * second, End: 13 * second}: 4*7 + 3*6,
	} {
		stage, hosts := withOneLateMount(reads)
		r, err := report.Of(stage, hosts, 0)
		if err != nil {
			t.Fatal(err)
		}
		near(t, fmt.Sprint("with reads in ", reads), r.Waiting, want)
	}
}

func TestReadsBesideAStartingNodeAreNotTheRegistrys(t *testing.T) {
	for _, c := range []struct {
		origin, following time.Duration
		isRegistry        bool
	}{{7 * second / 2, 0, false}, {2 * second, 5 * second, false}, {7 * second, 0, true}} {
		stage, hosts := withOneLateMount(control.Phase{Start: second, End: 7 * second})
		for _, h := range hosts[:3] {
			h.Records[0].Waits.Origin, h.Records[0].Waits.Following = c.origin, c.following
		}
		r, err := report.Of(stage, hosts, 0)
		if err != nil || strings.HasPrefix(r.Reads.Source, "registry") != c.isRegistry {
			t.Errorf("%+v: %+v, %v", c, r.Reads, err)
		}
	}
}

// The figures are those of real jobs, in which a node's link carried 3 Mbit/s at first.
func TestLinkThatRecoversIsNotTheRegistry(t *testing.T) {
	for _, w := range []control.Work{
		{Origin: 3200 * time.Millisecond, OriginLater: 27e6, Peer: 5660 * time.Millisecond, Paced: 5.2e6},
		{Origin: 6 * second, OriginLater: 10e6, Peer: 2700 * time.Millisecond, Paced: 14.5e6, SlowestPeer: control.PeerWork{OthersRate: 20e6}},
	} {
		stage, hosts := withOneLateMount(control.Phase{})
		for _, h := range hosts[:3] {
			h.Records[0].Work = control.Work{Origin: second / 10, OriginLater: 24e6, Peer: second / 4, Paced: 26e6}
		}
		late := &hosts[3].Records[0]
		late.State.Bytes.Origin, late.Work = 27.4e6, w
		r, err := report.Of(stage, hosts, 0)
		if err != nil || len(r.Slow) != 1 || r.Slow[0].Cause == report.CauseOrigin {
			t.Errorf("%+v, %v", r.Slow, err)
		}
		if isLink := r.Slow[0].Cause == report.CauseLink; w.OriginLater == 27e6 && !isLink {
			t.Errorf("what the registry sent later has cleared the link: %+v", r.Slow)
		}
	}
}

func TestBusyCPUsDoNotMakeADiskSlow(t *testing.T) {
	for _, c := range []struct {
		busy    float64
		written int64
		isDisk  bool
	}{{0.98, 600e6, false}, {0.3, 600e6, true}, {0.98, 12e6, true}} {
		stage, hosts := withOneLateMount(control.Phase{})
		hosts[3].Records[0].Work = control.Work{Write: 6 * second, Written: c.written, Busy: c.busy}
		r, err := report.Of(stage, hosts, 0)
		if err != nil || strings.Contains(fmt.Sprint(r.Delays, r.Slow), "disk") != c.isDisk {
			t.Errorf("%+v: %+v, %+v, %v", c, r.Delays, r.Slow, err)
		}
	}
}

// The first step has failed on the last node, whose agent was stopped. That node's record begins with the second step.
func TestNodeThatMissedAStepIsNotLate(t *testing.T) {
	for step, isLate := range map[string]bool{"0": true, "1": false} {
		stage, hosts := withOneLateMount(control.Phase{})
		for _, h := range hosts {
			h.Records[0].Step = "0"
		}
		last := &hosts[3].Records[0]
		last.Step, last.Began, last.State.Took, last.StartWait.Spans[0].End = step, began.Add(16*second), second, second
		r, err := report.Of(stage, hosts, 0)
		if err != nil || strings.Contains(fmt.Sprint(r.Delays), "began later") != isLate {
			t.Errorf("step %s: %+v, %v", step, r.Delays, err)
		}
		if strings.Contains(fmt.Sprint(r.Notes), "step 0 has no record on node0003") == isLate {
			t.Errorf("step %s: %q", step, r.Notes)
		}
	}
}

func TestPauseDuringAWriteMayBeTheDisks(t *testing.T) {
	for write, mayBeDisk := range map[time.Duration]bool{second / 50: false, 6 * second: true} {
		stage, hosts := withOneLateMount(control.Phase{})
		hosts[3].Records[0].Work = control.Work{Write: write, Written: 50e6, Paused: 6 * second, PausedResolving: 6 * second}
		r, err := report.Of(stage, hosts, 0)
		if err != nil || len(r.Delays) != 1 || len(r.Slow) != 1 {
			t.Fatalf("%+v, %v", r, err)
		}
		if strings.Contains(r.Delays[0].Cause, "disk") != mayBeDisk || strings.Contains(r.Slow[0].Why, "disk") != mayBeDisk {
			t.Errorf("writes of %v: %+v, %+v", write, r.Delays, r.Slow)
		}
	}
}

func TestSmallerFirstStepIsNoMissingRecord(t *testing.T) {
	stage, hosts := withOneLateMount(control.Phase{})
	hosts[0].Records[0].Step, hosts[0].Records[0].Nodes = "0", 1
	for _, h := range hosts[1:] {
		h.Records[0].Step, h.Records[0].Began = "1", began.Add(time.Minute)
	}
	if r, err := report.Of(stage, hosts, 0); err != nil || len(r.Notes) > 0 || strings.Contains(fmt.Sprint(r.Delays), "began later") {
		t.Errorf("%+v, %v", r, err)
	}
}

// A restarted agent adds to the reads of a record, but not to their periods.
func TestReadsWithoutAPeriodLeaveTheWaitForOtherNodes(t *testing.T) {
	stage, hosts := withOneLateMount(control.Phase{Start: second, End: 2 * second})
	hosts[0].Records[0].Waits.Reads += 5 * second
	r, err := report.Of(stage, hosts, 0)
	if err != nil {
		t.Fatal(err)
	}
	near(t, "waiting", r.Waiting, 4*7+5)
}

// What another job fetches on the same node counts as cached.
func TestReadsBehindAnotherJobOnTheSameNode(t *testing.T) {
	r := onOneNode(t, 1, func(_ int, c *control.Record) {
		c.State.Bytes, c.Work, c.Waits = control.Sources{Store: 100e6}, control.Work{}, control.Waits{Reads: 8 * second, Following: 8 * second}
	})[0]
	if r.Reads.Source != "download of another job or step" {
		t.Errorf("%+v", r.Reads)
	}
}
