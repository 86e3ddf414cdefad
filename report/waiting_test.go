package report_test

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/costmodel"
	"github.com/muster-hpc/muster/report"
)

// onOneNode returns the reports of n stages of one image, each of which waits 10 s unless change says otherwise.
func onOneNode(t *testing.T, n int, change func(i int, c *control.Record)) []*report.Report {
	t.Helper()
	var records []control.Record
	for i := range n {
		stage, hosts := stageOf(1)
		c := hosts[0].Records[0]
		c.ID, c.Hosts, c.Image, c.Asked = fmt.Sprint("job/", i), stage.Hosts, stage.Image, control.Mounted
		c.StartWait = &control.StartWait{Spans: []control.Phase{{End: 10 * second}}}
		change(i, &c)
		records = append(records, c)
	}
	all, err := report.OfJob(records, []control.HostRecords{{Host: "node0000", Records: records}}, 0)
	if err != nil {
		t.Fatal(err)
	}
	return all
}

// Four tasks wait for the same 10 s, and then read for the same 6 s. One fetches for all.
func TestTasksWithoutAgentsDivideTheirNode(t *testing.T) {
	for _, r := range onOneNode(t, 4, func(i int, c *control.Record) {
		c.Job, c.Waits = fmt.Sprint("slurm-", i), control.Waits{Reads: 6 * second, Until: 16 * second, Origin: 6 * second}
		if i > 0 {
			c.Waits.Origin, c.State.Bytes = 0, control.Sources{Store: 100e6}
		}
	}) {
		events := report.Events(r, report.Site{})
		near(t, "waiting", r.Waiting, 4)
		near(t, "overlap", r.Overlap, 12)
		near(t, "pull_s", events[0].Pull, 4)
		if r.Reads.Source != "registry" || events[0].Concurrent != 4 || len(costmodel.Usable(events)) != 0 {
			t.Errorf("%+v, %+v", r.Reads, events)
		}
	}
}

func TestOnlyTheMeasuredCauseIsNamed(t *testing.T) {
	indexing := func(c *control.Record) {
		c.StartWait.Unindexed, c.StartWait.Fetching = c.Image, 9*second
		c.State.Phases = []control.Phase{{Name: control.PointResolved}}
	}
	for _, row := range []struct {
		cause, never string
		change       func(*control.Record)
	}{
		{"other nodes", "registry", func(c *control.Record) { c.StartWait.Spans[0].Name = control.PartRendezvous }},
		{"or unavailable", "index", func(c *control.Record) {
			c.StartWait.Spans[0].Name, c.StartWait.Resolving = control.PartResolve, 10*second
		}},
		{"unexplained", "files", func(c *control.Record) { c.StartWait.Spans[0].Name = control.PartMount }},
		{"CPUs", "files", func(c *control.Record) { c.StartWait.Spans[0].Name, c.Work.Busy = control.PartMount, 1 }},
		{"registry was the bottleneck", "lookup", indexing},
		{"registry was the bottleneck", "index", func(c *control.Record) { indexing(c); c.Asked = control.Complete }},
		{"lookup", "index push", func(c *control.Record) { indexing(c); c.State.Fallback = "the lookup of an index got no answer" }},
	} {
		d := onOneNode(t, 1, func(_ int, c *control.Record) { row.change(c) })[0].Delays
		if len(d) != 1 || !strings.Contains(d[0].Cause, row.cause) || strings.Contains(d[0].Cause+d[0].Remedy, row.never) {
			t.Errorf("want %q and not %q: %+v", row.cause, row.never, d)
		}
	}
}

// The second of two nodes joins a stage after 9 s.
func TestNodeThatStillWaitedForTheImageIsNotLate(t *testing.T) {
	for _, wasWaiting := range []bool{false, true} {
		stage, hosts := stageOf(2)
		stages := []control.Record{stage}
		first, late := &hosts[0].Records[0], &hosts[1].Records[0]
		first.Image, late.Image, late.Began = stage.Image, stage.Image, first.Began.Add(9*second)
		first.StartWait = &control.StartWait{Spans: []control.Phase{{End: 10 * second}}}
		late.StartWait = &control.StartWait{Spans: []control.Phase{{End: second}}}
		if wasWaiting {
			earlier := *late
			earlier.ID, earlier.Hosts, earlier.Began = "job/earlier", stage.Hosts[1:], first.Began
			earlier.StartWait = &control.StartWait{Spans: []control.Phase{{End: 9 * second}}}
			stages, hosts[1].Records = append(stages, earlier), append(hosts[1].Records, earlier)
		}
		all, err := report.OfJob(stages, hosts, 0)
		if err != nil {
			t.Fatal(err)
		}
		if isBlamed := strings.Contains(fmt.Sprint(all[0].Delays), "began later"); isBlamed == wasWaiting {
			t.Errorf("still waiting: %v: %+v", wasWaiting, all[0].Delays)
		}
	}
}

// One member of an array downloads and indexes the image for 10 s. The other waits for it, and finds the indexes in the cache.
func TestMemberThatWaitedForASiblingsDownload(t *testing.T) {
	for _, row := range []struct {
		after time.Duration // when the second member begins
		want  bool
	}{{0, true}, {time.Minute, false}} {
		all := onOneNode(t, 2, func(i int, c *control.Record) {
			c.Job, c.Agentless, c.State.Phases = fmt.Sprint("slurm-", i), true, []control.Phase{{Name: control.PointResolved}}
			if i == 0 {
				c.StartWait.Unindexed, c.StartWait.Fetching = c.Image, 9*second
			} else {
				c.Began = c.Began.Add(row.after)
			}
		})
		d := all[1].Delays
		if len(d) != 1 || strings.Contains(d[0].Cause, "no usable layer index") != row.want || strings.Contains(d[0].Remedy, "index push") != row.want {
			t.Errorf("after %v: %+v", row.after, d)
		}
	}
}

// The agent fails after 4 s, and the command has opened the image by itself after 10 s.
func TestFallbackIsNoFailure(t *testing.T) {
	all := onOneNode(t, 2, func(i int, c *control.Record) {
		if i == 0 {
			c.State.Phase, c.StartWait.Spans[0].End, c.Share = control.PhaseFailed, 4*second, &control.WaitShare{Start: 4 * second}
		} else {
			c.Agentless, c.StartWait.Failure = true, "no space"
		}
	})
	near(t, "waiting", all[0].Waiting+all[1].Waiting, 10)
	if all[0].Failed != 0 || len(all[0].Notes) != 1 {
		t.Errorf("%+v", all[0])
	}
}

// The scheduler ends the first run after 50 s of an outage, and the job is queued for 5 s.
func TestRequeueOnTheSameNode(t *testing.T) {
	stage, hosts := stageOf(1)
	first := hosts[0].Records[0]
	first.Began, first.State = began.Add(-55*second), control.HostState{Phase: control.PhaseFailed, Over: true}
	first.StartWait = &control.StartWait{Spans: []control.Phase{{End: 50 * second}}, Failure: "HTTP 503", FailedAt: 48 * second}
	hosts[0].Records = append(hosts[0].Records, first)
	r, err := report.Of(stage, hosts, 0)
	if err != nil || r.Waiting != 60 || r.Delays[0].Phase != "requeue" || !strings.Contains(r.Delays[0].Cause, "HTTP 503") {
		t.Errorf("%+v, %v", r, err)
	}
}

// One node's attempt fails after 60 s of an outage. The other waits a little longer, and only for that node.
func TestOutageThatOnlyTheSeedSees(t *testing.T) {
	stage, hosts := stageOf(2)
	failed, waiting := hosts[0].Records[0], &hosts[1].Records[0]
	failed.Began = began.Add(-60 * second)
	failed.State = control.HostState{Phase: control.PhaseFailed, Code: control.CodeUnreachable, Error: "connection refused"}
	failed.StartWait = &control.StartWait{Spans: []control.Phase{{End: 60 * second}}}
	hosts[0].Records = append(hosts[0].Records, failed)
	waiting.Began, waiting.State.Phases = failed.Began, waiting.State.Phases[:1]
	waiting.StartWait = &control.StartWait{Spans: []control.Phase{{End: 71 * second}}, Unindexed: stage.Image}
	r, err := report.Of(stage, hosts, 0)
	if err != nil || r.Delays[0].Kind != report.CauseOrigin || !strings.Contains(r.Delays[0].Cause, "connection refused") {
		t.Errorf("%+v, %v", r, err)
	}
}

// One node's prolog fails after 50 s and requeues the job, which ends the other's wait. The job is queued for 5 s.
func TestRequeueThatOneNodeHasCaused(t *testing.T) {
	stage, hosts := stageOf(2)
	for i := range hosts {
		first := hosts[i].Records[0]
		first.Began, first.State = began.Add(-55*second), control.HostState{Phase: control.PhaseFailed, Over: i == 1}
		first.StartWait = &control.StartWait{Spans: []control.Phase{{End: 50 * second}}}
		hosts[i].Records = append(hosts[i].Records, first)
	}
	r, err := report.Of(stage, hosts, 0)
	if err != nil || r.EarlierRuns != 100 || r.StartSkew > 1 {
		t.Errorf("%+v, %v", r, err)
	}
}

// Both prologs fail after 50 s, and the step's request replaces each failed stage. It reaches the second node a little later.
func TestRetryOfAStepIsNoRequeue(t *testing.T) {
	stage, hosts := stageOf(2)
	for i := range hosts {
		late := time.Duration(i) * second / 10
		hosts[i].Records[0].Began = began.Add(late)
		first := hosts[i].Records[0]
		first.Began, first.State = began.Add(-51*second), control.HostState{Phase: control.PhaseFailed}
		first.StartWait = &control.StartWait{Spans: []control.Phase{{End: 50 * second}}, Released: 51*second + late + time.Millisecond}
		hosts[i].Records = append(hosts[i].Records, first)
	}
	if r, err := report.Of(stage, hosts, 0); err != nil || r.EarlierRuns != 0 || r.Ready != 2 {
		t.Errorf("%+v, %v", r, err)
	}
}

func TestPullOfABatchScript(t *testing.T) {
	r := onOneNode(t, 1, func(_ int, c *control.Record) { c.StartWait.Spans[0].Name, c.StartWait.IdleNodes = control.PartPull, 3 })[0]
	near(t, "waiting", r.Waiting, 40)
	if events := report.Events(r, report.Site{}); len(events) != 1 || len(costmodel.Usable(events)) != 0 {
		t.Errorf("a fit would take it for a start: %+v", events)
	}
}

// A script on four nodes waits 10 s for its container, and then 5 s in reads.
func TestReadsOfABatchScript(t *testing.T) {
	r := onOneNode(t, 1, func(_ int, c *control.Record) { c.StartWait.IdleNodes, c.Waits.Reads = 3, 5*second })[0]
	near(t, "waiting", r.Waiting, 60)
	near(t, "reads", r.Reads.NodeSeconds, 20)
	near(t, "overlap", r.Overlap, 0)
}

// The mount has waited 10 s for a layer without an index. The other layers may take much longer.
func TestOnlyAWholeDownloadIsMarked(t *testing.T) {
	for complete, want := range map[time.Duration]string{11 * second: "+no-index", 100 * second: "+disrupted"} {
		r := onOneNode(t, 1, func(_ int, c *control.Record) {
			c.StartWait.Unindexed, c.State.Took, c.State.Bytes = c.Image, 10*second, control.Sources{Origin: 100e6}
			c.State.Phases = []control.Phase{{Name: control.PointResolved}, {Name: control.PointReady + string(control.Complete), Start: complete, End: complete}}
		})[0]
		if run := report.Events(r, report.Site{})[0].Run; !strings.HasSuffix(run, want) {
			t.Errorf("complete after %v: %s", complete, run)
		}
	}
}

// Reads have waited 10 s, until the download ended. No measurement shows that the registry was the limit.
func TestReadsOfAWholeImageAreMarked(t *testing.T) {
	r := onOneNode(t, 1, func(_ int, c *control.Record) {
		c.State.Took, c.Waits.Reads, c.State.Bytes = second, 10*second, control.Sources{Origin: 100e6}
		c.State.Phases = []control.Phase{{Name: control.PointResolved}, {Name: control.PointReady + string(control.Complete), Start: 11 * second, End: 11 * second}}
	})[0]
	if run := report.Events(r, report.Site{})[0].Run; !strings.HasSuffix(run, "+whole") {
		t.Error(run)
	}
}

// A script on three nodes starts a server for 10 s, while a step starts a worker on the second node.
func TestNodeWithItsOwnStartIsNotIdle(t *testing.T) {
	stage, hosts := stageOf(2)
	var records []control.Record
	for i, idle := range []int{2, 0} {
		c := &hosts[i].Records[0]
		c.ID, c.Hosts, c.Image, c.Began = fmt.Sprint("job/", i), stage.Hosts[i:i+1], stage.Image, began
		c.StartWait = &control.StartWait{Spans: []control.Phase{{End: 10 * second}}, IdleNodes: idle}
		records = append(records, *c)
	}
	all, err := report.OfJob(records, hosts, 0)
	if err != nil {
		t.Fatal(err)
	}
	near(t, "waiting", all[0].Waiting+all[1].Waiting, 30)
}

// A script on two nodes starts a server in 1 s, whose reads wait until second 61. So do those of a worker that starts after 2 s.
func TestNodeWithItsOwnReadsIsNotIdle(t *testing.T) {
	stage, hosts := stageOf(2)
	var records []control.Record
	for i, idle := range []int{1, 0} {
		c, later := &hosts[i].Records[0], time.Duration(i)*2*second
		c.ID, c.Hosts, c.Image, c.Began = fmt.Sprint("job/", i), stage.Hosts[i:i+1], stage.Image, began.Add(later)
		c.StartWait, c.Waits.Reads = &control.StartWait{Spans: []control.Phase{{End: second}}, IdleNodes: idle}, 60*second-later
		records = append(records, *c)
	}
	all, err := report.OfJob(records, hosts, 0)
	if err != nil {
		t.Fatal(err)
	}
	near(t, "waiting", all[0].Waiting+all[1].Waiting, 2*61)
}

func TestEventsSayWhereTheImageCameFrom(t *testing.T) {
	for want, bytes := range map[string]control.Sources{"+from-peers": {Peer: 100e6}, "+origin=5000000": {Origin: 100e6}} {
		r := onOneNode(t, 1, func(_ int, c *control.Record) {
			c.State.Bytes, c.Waits = bytes, control.Waits{Reads: 18 * second, Origin: 20 * second}
			c.State.Phases = []control.Phase{{Name: control.PointResolved}}
		})[0]
		if run := report.Events(r, report.Site{})[0].Run; !strings.HasSuffix(run, want) {
			t.Errorf("%+v: %s", bytes, run)
		}
	}
}

// Two nodes have the image after 1 s. A minute later, a step waits 6 s on the first.
func TestLaterStepsCount(t *testing.T) {
	for name, want := range map[string]float64{control.PartLaterStep: 14, control.PartSubsetStep: 8} {
		stage, hosts := stageOf(2)
		for i := range hosts {
			c := &hosts[i].Records[0]
			c.Began, c.StartWait = stage.Began, &control.StartWait{Spans: []control.Phase{{End: second}}}
		}
		w := hosts[0].Records[0].StartWait
		w.Spans, w.LaterHelper = append(w.Spans, control.Phase{Name: name, Start: 60 * second, End: 66 * second}), 6*second
		r, err := report.Of(stage, hosts, 0)
		if err != nil {
			t.Fatal(err)
		}
		near(t, name, r.Waiting, want)
		near(t, "makespan", r.Makespan, 1)
		near(t, "pull_s", report.Events(r, report.Site{})[0].Pull, 1)
		if len(r.Delays) != 1 || !strings.Contains(r.Delays[0].Cause, "helper was slow in later steps") {
			t.Errorf("%s: %+v", name, r.Delays)
		}
	}
}

// The registry is busy for 8 s. The first step reads for 3 of them, and the second waits for the other 5.
func TestReadsBeforeAStepThatWaitsForTheWholeImage(t *testing.T) {
	r := onOneNode(t, 1, func(_ int, c *control.Record) {
		c.Asked, c.Waits = control.Complete, control.Waits{Reads: 3 * second}
		c.StartWait = &control.StartWait{Fetching: 8 * second, Spans: []control.Phase{{End: second / 10}, {Start: 3500 * time.Millisecond, End: 8500 * time.Millisecond}}}
	})[0]
	if r.Reads.Source != "registry" {
		t.Errorf("%+v", r.Reads)
	}
}

func TestNoIndexIsAdvisedForLayersThatCannotHaveOne(t *testing.T) {
	const repository, digest = "127.0.0.1:5000/team/app", "@sha256:0123"
	for suffix, want := range map[string][2]string{
		":1": {":1", ":1-chunked"}, digest: {digest, ":chunked"}, ":1" + digest: {digest, ":1-chunked"},
	} {
		r := onOneNode(t, 1, func(_ int, c *control.Record) {
			c.StartWait.Unindexed, c.StartWait.NoSeekPoints = repository+suffix, true
			c.State.Phases = []control.Phase{{Name: control.PointResolved}}
		})[0]
		command := "with skopeo 1.22 or later, run 'skopeo copy --all --format oci --dest-compress-format zstd:chunked --dest-force-compress-format " +
			"docker://" + repository + want[0] + " docker://" + repository + want[1] + "'"
		if len(r.Delays) != 1 || !strings.HasPrefix(r.Delays[0].Remedy, command) {
			t.Errorf("%+v", r.Delays)
		}
	}
}

// A start has waited 10 s, and its reads 10 s more.
func TestOutagesAreMarkedForAFit(t *testing.T) {
	for name, c := range map[string]struct {
		resolved, down time.Duration
		cause          string
	}{
		"before the download": {resolved: 9 * second, cause: "slow to resolve"},
		"during reads":        {down: 6 * second, cause: "stopped for 6 s"},
	} {
		r := onOneNode(t, 1, func(_ int, record *control.Record) {
			record.State.Phases = []control.Phase{{Name: control.PointResolved, Start: c.resolved, End: c.resolved}}
			record.State.Bytes, record.Waits = control.Sources{Origin: 100e6}, control.Waits{Reads: 10 * second, Origin: 10 * second}
			record.StartWait.Resolving, record.StartWait.Downtime = c.resolved, c.down
		})[0]
		if run := report.Events(r, report.Site{})[0].Run; !strings.HasSuffix(run, "+disrupted") || !strings.Contains(fmt.Sprint(r.Delays), c.cause) {
			t.Errorf("%s: %s, %+v", name, run, r.Delays)
		}
	}
}

func TestLoneFollowerDoesNotBlameTheRegistry(t *testing.T) {
	r := onOneNode(t, 1, func(_ int, c *control.Record) {
		c.State.Bytes, c.Waits = control.Sources{Peer: 100e6}, control.Waits{Reads: 10 * second, Following: 10 * second}
	})[0]
	if r.Reads.Source != "download of another job or step" {
		t.Errorf("%+v", r.Reads)
	}
}

func TestShortStartIsMarkedLazy(t *testing.T) {
	r := onOneNode(t, 1, func(_ int, c *control.Record) {
		c.StartWait.Spans, c.State.Took, c.State.Phases, c.State.Bytes = []control.Phase{{End: second}}, second, nil, control.Sources{Origin: 10e6}
	})[0]
	if run := report.Events(r, report.Site{})[0].Run; !strings.HasSuffix(run, "+lazy") {
		t.Error(run)
	}
}

// The second node's agent is down, which requeues the job. In the next run, that node asks first, and then waits 8 s for the other.
func TestRunAfterARequeueThatANodeHasMissed(t *testing.T) {
	t.Run("on the same nodes", func(t *testing.T) { testRunAfterAMissedRun(t, "node0000") })
	t.Run("on other nodes", func(t *testing.T) { testRunAfterAMissedRun(t, "other") })
}

func testRunAfterAMissedRun(t *testing.T, firstRunsNode string) {
	stage, hosts := stageOf(2)
	first := hosts[0].Records[0]
	first.Began, first.State.Took = began.Add(-60*second), 4*second
	first.StartWait = &control.StartWait{Spans: []control.Phase{{End: 4 * second}}, Released: 20 * second}
	for i, took := range []time.Duration{10 * second, 2 * second} {
		c := &hosts[i].Records[0]
		c.Began, c.State.Took = began.Add(-time.Duration(i)*time.Millisecond), took
		c.StartWait = &control.StartWait{Spans: []control.Phase{{End: took}}}
	}
	hosts = append(hosts, control.HostRecords{Host: firstRunsNode, Records: []control.Record{first}})
	r, err := report.Of(stage, hosts, 0)
	if err != nil || r.EarlierRuns != 4 || r.Idle < 7.99 || r.Idle > 8.01 {
		t.Errorf("%+v, %v", r, err)
	}
}

// Without agents, n2's disk stalls for 7 s. n1 and n3 wait 5 s for it, and are ready after 6 s. n2 then waits 5 s for them in vain, and is
// ready after 13 s. Another step's nodes do not wait for it, and neither does the same step before a requeue.
func TestNodesOfALaunchWaitForEachOtherAcrossStages(t *testing.T) {
	record := func(id, node, launch string, after, setup time.Duration, hosts ...string) control.Record {
		met, took := setup+5*second, setup+6*second
		return control.Record{
			ID: id, Job: "slurm-1", Image: "localhost/app:1", Hosts: hosts, Agentless: true, Asked: control.Mounted, Launch: launch,
			Began: began.Add(after), Bound: -1, State: control.HostState{Host: node, Phase: control.PhaseDone, Took: took},
			StartWait: &control.StartWait{Spans: []control.Phase{
				{Name: control.PartSetup, End: setup}, {Name: control.PartRendezvous, Start: setup, End: met}, {Start: met, End: took},
			}},
		}
	}
	for name, c := range map[string]struct {
		node, launch string
		after        time.Duration
		want         float64
	}{
		"same step": {"n2", "a", 0, 3 * 13}, "a second later": {"n2", "a", second, 2*14 + 13}, "late node": {"n2", "a", time.Minute, 2*6 + 13},
		"other step": {"n2", "b", 0, 2*6 + 13}, "later run": {"n1", "a", time.Minute, 2*6 + 13},
	} {
		all := []control.Record{
			record("shared", "n1", "a", 0, 0, "n1", "n3"), record("alone", c.node, c.launch, c.after, 7*second, c.node), record("shared", "n3", "a", 0, 0, "n1", "n3"),
		}
		var hosts []control.HostRecords
		for _, r := range all {
			hosts = append(hosts, control.HostRecords{Host: r.State.Host, Records: []control.Record{r}})
		}
		reports, err := report.OfJob(all[:2], hosts, 0)
		if err != nil {
			t.Fatal(err)
		}
		if got := reports[0].Waiting + reports[1].Waiting; math.Abs(got-c.want) > 0.01 {
			t.Errorf("%s: %.2f node-seconds, want %.0f", name, got, c.want)
		}
		for _, r := range reports {
			blamesPorts := slices.ContainsFunc(r.Delays, func(d report.Delay) bool { return strings.Contains(d.Remedy, "TCP ports") })
			isMisexplained := blamesPorts || !strings.Contains(fmt.Sprint(r.Delays), "slow to prepare")
			if name == "same step" && isMisexplained {
				t.Errorf("stage %s: %+v", r.Stage, r.Delays)
			}
		}
	}
}

// Three nodes each wait 5 s for the others in vain. Two that were waiting at once have been kept apart by a firewall.
func TestSlowSetupIsToldFromAFirewall(t *testing.T) {
	for name, c := range map[string]struct {
		setups     []time.Duration
		isFirewall bool
		from       int // the first node that can tell
	}{
		"one is slow":           {[]time.Duration{0, 2600 * time.Millisecond, 0}, true, 0},
		"one is too late":       {[]time.Duration{0, 7 * second, 0}, true, 0},
		"two are late":          {[]time.Duration{0, 7 * second, 20 * second}, false, 0},
		"two are late together": {[]time.Duration{0, 7 * second, 7 * second}, true, 1},
	} {
		var stages []control.Record
		var hosts []control.HostRecords
		for i, setup := range c.setups {
			node, met := fmt.Sprint("n", i), setup+5*second
			r := control.Record{
				ID: node, Job: "slurm-1", Image: "localhost/app:1", Hosts: []string{node}, Agentless: true, Asked: control.Mounted, Launch: "a", Began: began,
				State:     control.HostState{Host: node, Phase: control.PhaseDone, Took: met},
				StartWait: &control.StartWait{Spans: []control.Phase{{Name: control.PartSetup, End: setup}, {Name: control.PartRendezvous, Start: setup, End: met}}},
			}
			stages, hosts = append(stages, r), append(hosts, control.HostRecords{Host: node, Records: []control.Record{r}})
		}
		all, err := report.OfJob(stages, hosts, 0)
		if err != nil || len(all) != 3 {
			t.Fatal(all, err)
		}
		for _, r := range all[c.from:] {
			if delays := fmt.Sprint(r.Delays); strings.Contains(delays, "TCP ports") != c.isFirewall {
				t.Errorf("%s, stage %s: %s", name, r.Stage, delays)
			}
		}
	}
}

// A command has ended on one node before the other has asked its agent for the image.
func TestShortCommandIsOneStageOfAPeriod(t *testing.T) {
	_, hosts := stageOf(2)
	for i := range hosts {
		c := &hosts[i].Records[0]
		c.Launch, c.Nodes, c.Began, c.State.Took = "a", 2, began.Add(time.Duration(i)*3*second), second
		c.StartWait = &control.StartWait{Spans: []control.Phase{{End: second}}, Released: 2 * second}
	}
	c := report.NewCollector(began.Add(-time.Hour))
	for _, h := range hosts {
		c.Add(h)
	}
	if p := c.Period(0); p.Stages != 1 || p.Incomplete != 0 {
		t.Errorf("%+v", p)
	}
}

// A short command has ended on one node after 2 s. The step lasts until the other, which takes 18 s for the image, has run it too.
func TestNodeWhoseCommandHasEndedWaitsForItsStep(t *testing.T) {
	stage, hosts := stageOf(2)
	for i, took := range []time.Duration{second, 18 * second} {
		c := &hosts[i].Records[0]
		c.Launch, c.Began, c.State.Took = "a", began, took
		c.StartWait = &control.StartWait{Spans: []control.Phase{{End: took}}, Released: took + second}
	}
	r, err := report.Of(stage, hosts, 0)
	if err != nil || math.Abs(r.Waiting-2*18) > 0.01 {
		t.Errorf("%+v, %v", r, err)
	}
}
