package report_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/report"
)

func TestSlowStartHasCauseAndRemedy(t *testing.T) {
	for _, x := range []struct {
		asked                             control.Ready
		late, resolved, indexed, mounted  time.Duration // of one node, in seconds
		took                              time.Duration
		builtIndex                        bool
		phase, wordOfCause, wordsOfRemedy string
	}{
		{control.Mounted, 0, 1, 79, 80, 80, true, "index", "no usable layer index", "muster index push registry/app:1"},
		{control.Mounted, 0, 1, 9, 10, 10, false, "index", "unexplained", "'muster report job --detail'"},
		{control.Mounted, 0, 30, 31, 32, 32, false, "resolve", "registry", "mirror"},
		{control.Mounted, 0, 0, 1, 9, 9, false, "mount", "node0001", "agent.spare"},
		{control.Mounted, 40, 0, 1, 1, 1, false, "start", "node0001", "what ran on that node before the image was requested, and ask the administrator whether its agent"},
		{control.Complete, 0, 0, 1, 1, 60, false, "download", "unexplained", "'--ready mounted'"},
		{control.Mounted, 0, 0, 1, 1, 1, true, "", "", ""},
	} {
		stage, hosts := stageOf(2)
		stage.Asked = x.asked
		fast, slow := &hosts[0].Records[0], &hosts[1].Records[0]
		fast.State.Took, fast.State.Phases, fast.Work = second/2, nil, control.Work{}
		if x.builtIndex {
			fast.State.Phases = []control.Phase{{Name: "index", End: second / 2}}
		}
		slow.Began, slow.State.Took, slow.Work = began.Add(x.late*second), x.took*second, control.Work{}
		slow.State.Phases = []control.Phase{
			{Name: control.PointResolved, End: x.resolved * second},
			{Name: control.PointIndexed, End: x.indexed * second},
			{Name: "ready mounted", End: x.mounted * second},
			{Name: control.PartMount, Start: x.indexed * second, End: x.mounted * second},
		}
		slow.StartWait = &control.StartWait{Spans: []control.Phase{{End: x.took * second}}, Resolving: x.resolved * second}
		r, err := report.Of(stage, hosts, 0)
		if err != nil || len(r.Delays) != min(1, len(x.phase)) {
			t.Errorf("%+v: %v, %+v", x, err, r.Delays)
			continue
		}
		for _, d := range r.Delays {
			if d.Phase != x.phase || !strings.Contains(d.Cause, x.wordOfCause) || !strings.Contains(d.Remedy, x.wordsOfRemedy) {
				t.Errorf("%+v: %+v", x, d)
			}
		}
		for _, s := range r.Slow {
			if s.Remedy == "" {
				t.Errorf("no remedy for %+v", s)
			}
		}
	}
}

func TestRemedyForADirectory(t *testing.T) {
	stage, hosts := stageOf(1)
	stage.Image, stage.Asked = "/shared/my model;$x", control.Complete
	hosts[0].Records[0].State.Took = 60 * second
	r, err := report.Of(stage, hosts, 0)
	if err != nil || len(r.Delays) != 1 {
		t.Fatalf("%v, %+v", err, r)
	}
	if d := r.Delays[0]; strings.Contains(d.Cause, "registry") || !strings.Contains(d.Remedy, `muster stage /shared/my\ model\;\$x --ready complete --no-mount --hosts node0000'`) {
		t.Errorf("%+v", d)
	}
}

// Only 4 of 64 nodes download from the registry.
func TestSlowLinksOfALargeJob(t *testing.T) {
	for pace, areSlow := range map[int64]bool{1e6: true, 100e6: false} {
		stage, hosts := stageOf(64)
		for i := range hosts {
			c := &hosts[i].Records[0]
			c.State.Bytes, c.Work = control.Sources{Peer: 10e6}, control.Work{Peer: second * time.Duration(10e6) / time.Duration(pace), Paced: 10e6}
			if i < 4 {
				c.State.Bytes.Origin, c.Work.Origin = 9e6, 9*second
			}
		}
		r, err := report.Of(stage, hosts, 0)
		if err != nil {
			t.Fatal(err)
		}
		blamesLinks := slices.ContainsFunc(r.Delays, func(d report.Delay) bool { return d.Kind == report.CauseLink })
		if blamesLinks != areSlow {
			t.Errorf("peers send %d bytes per second: %+v", pace, r.Delays)
		}
	}
}

// The other nodes get all their data from a peer outside the job.
func TestSlowLinkOfTheOnlyNodeThatAsksTheRegistry(t *testing.T) {
	for _, row := range []struct {
		pace             int64
		busy, othersBusy float64
		want             report.Cause
	}{
		{1e6, 0, 0, report.CauseLink},
		{1e6, 0, 1, report.CauseLink},
		{1e6, 1, 0, report.CauseUnknown}, // its CPUs may have set the pace
		{100e6, 0, 0, report.CauseOrigin},
		{100e6, 1, 1, report.CauseOrigin},
	} {
		pace, want := row.pace, row.want
		stage, hosts := stageOf(3)
		for i := range hosts {
			c := &hosts[i].Records[0]
			c.State.Bytes, c.Work = control.Sources{Peer: 10e6}, control.Work{Peer: second / 10, Paced: 10e6, Busy: row.othersBusy}
			c.StartWait = &control.StartWait{Spans: []control.Phase{{End: 10 * second}}}
			if i == 2 {
				c.Work.Busy = row.busy
				c.State.Bytes.Origin, c.StartWait.Fetching = 9e6, 9*second
				c.Work.Origin, c.Work.Peer = 9*second, second*time.Duration(10e6)/time.Duration(pace)
			}
		}
		r, err := report.Of(stage, hosts, 0)
		if err != nil || !slices.ContainsFunc(r.Delays, func(d report.Delay) bool { return d.Kind == want }) {
			t.Errorf("%+v: %v, %+v", row, err, r.Delays)
		}
	}
}

func TestSlowLinkOfOneOfSeveralNodesThatAskTheRegistry(t *testing.T) {
	stage, hosts := stageOf(3)
	for i := range hosts {
		c := &hosts[i].Records[0]
		c.State.Bytes, c.Work = control.Sources{Origin: 4e6, Peer: 8e6}, control.Work{Origin: 2 * second, Peer: second, Paced: 8e6}
		c.StartWait = &control.StartWait{Spans: []control.Phase{{End: 10 * second}}, Fetching: 2 * second}
		if i == 2 {
			c.StartWait.Fetching, c.Work.Origin, c.Work.Peer = 9*second, 9*second, 9*second
		}
	}
	r, err := report.Of(stage, hosts, 0)
	if err != nil || r.Delays[0].Kind != report.CauseLink || !strings.Contains(r.Delays[0].Cause, "node0002") {
		t.Errorf("%v, %+v", err, r.Delays)
	}
}

// Whatever an agent was waiting for looks slow after it has been stopped.
func TestPausedAgentIsNotTakenForTheRegistry(t *testing.T) {
	stage, hosts := stageOf(3)
	for i := range hosts {
		c := &hosts[i].Records[0]
		c.State.Bytes, c.State.Took, c.State.Phases = control.Sources{Origin: 7e6, Peer: 14e6}, second, nil
		c.Work = control.Work{Origin: second / 2}
		if i == 1 {
			c.State.Took, c.Work = 7*second, control.Work{Origin: 6 * second, Paused: 6 * second, PausedResolving: 6 * second}
		}
		c.StartWait = &control.StartWait{Spans: []control.Phase{{End: c.State.Took}}, Fetching: c.Work.Origin}
	}
	r, err := report.Of(stage, hosts, 0)
	if err != nil || len(r.Slow) != 1 || len(r.Delays) != 1 {
		t.Fatalf("%v, %+v", err, r)
	}
	if r.Slow[0].Cause != "agent" || !strings.Contains(r.Delays[0].Cause, "the agent of node "+r.Slow[0].Host+" did not run") {
		t.Errorf("%+v, %+v", r.Slow, r.Delays)
	}
}

func TestSlowSenderIsNamed(t *testing.T) {
	stage, hosts := stageOf(3)
	for i := range hosts {
		c := &hosts[i].Records[0]
		c.State.Bytes, c.State.Sent, c.Work = control.Sources{Peer: 10e6}, 0, control.Work{Peer: 10 * second, Paced: 10e6}
		if i == 1 {
			c.State.Bytes, c.State.Sent, c.Work = control.Sources{Origin: 10e6}, 20e6, control.Work{Origin: 5 * second}
		}
	}
	r, err := report.Of(stage, hosts, 0)
	if err != nil || !strings.Contains(r.Delays[0].Cause, "from node node0001") || !strings.Contains(r.Delays[0].Remedy, "node0001") {
		t.Errorf("%v, %+v", err, r.Delays)
	}
}

func TestCredentialHelperIsNamedOnlyIfItWasSlow(t *testing.T) {
	for helper, want := range map[time.Duration]report.Cause{0: report.CauseOrigin, second / 10: report.CauseOrigin, 9 * second: "credential helper"} {
		stage, hosts := stageOf(1)
		lookup := control.Phase{Name: control.PartResolve, End: 10 * second}
		hosts[0].Records[0].StartWait = &control.StartWait{Spans: []control.Phase{lookup}, Resolving: 10 * second, CredentialHelper: helper}
		r, err := report.Of(stage, hosts, 0)
		if err != nil || len(r.Delays) != 1 || r.Delays[0].Kind != want || strings.Contains(r.Delays[0].Cause, "helper") != (helper > second) {
			t.Errorf("after %v in the helper: %v, %+v", helper, err, r.Delays)
		}
	}
}

// Only one of four nodes fetches the image's layer, and its registry hangs.
func TestOutageOfAnUnindexedDownloadIsMentioned(t *testing.T) {
	stage, hosts := stageOf(4)
	stage.Asked = control.Mounted
	for i := range hosts {
		c := &hosts[i].Records[0]
		c.State.Took, c.Work = 9*second, control.Work{}
		c.State.Phases = []control.Phase{{Name: control.PointResolved}, {Name: control.PointIndexed, End: 9 * second}}
		c.StartWait = &control.StartWait{Spans: []control.Phase{{End: 9 * second}}, Unindexed: stage.Image, Fetching: second / 10}
	}
	fetcher := hosts[0].Records[0].StartWait
	fetcher.Fetching, fetcher.Downtime = 9*second, 7*second
	r, err := report.Of(stage, hosts, 0)
	if err != nil || len(r.Delays) != 1 || !strings.HasSuffix(r.Delays[0].Cause, "came from the registry); its data stopped for 7 s") {
		t.Errorf("%v, %+v", err, r.Delays)
	}
}

func TestSeveralLateNodesAreCounted(t *testing.T) {
	stage, hosts := stageOf(4)
	for i := 1; i < len(hosts); i++ {
		hosts[i].Records[0].Began = hosts[i].Records[0].Began.Add(40 * second)
	}
	r, err := report.Of(stage, hosts, 0)
	if err != nil || !strings.HasPrefix(r.Delays[0].Cause, "3 nodes, last of all node0003, began later") {
		t.Errorf("%+v, %v", r.Delays, err)
	}
}

// In the first row, the nodes have lost 4 s in lookups at a paused agent outside the job.
func TestMissingIndexExplainsOnlyItsOwnWork(t *testing.T) {
	for _, tt := range []struct {
		size         int64
		noSeekPoints bool
		want         report.Cause
	}{{13e6, false, report.CauseUnknown}, {13e6, true, report.CauseUnknown}, {600e6, false, "no index"}, {600e6, true, "no index"}} {
		size, want := tt.size, tt.want
		stage, hosts := stageOf(2)
		stage.Asked = control.Mounted
		for i := range hosts {
			c := &hosts[i].Records[0]
			c.State.Took, c.State.Total, c.State.Bytes = 9*second/2, size, control.Sources{Origin: size / 2, Peer: size / 2}
			c.Work = control.Work{Origin: second / 2, Peer: second / 100, Paced: size / 2}
			c.State.Phases = []control.Phase{{Name: control.PointResolved}, {Name: control.PointIndexed, End: 9 * second / 2}}
			c.StartWait = &control.StartWait{Spans: []control.Phase{{End: 9 * second / 2}}, Unindexed: stage.Image, Fetching: second / 2}
			c.StartWait.NoSeekPoints = tt.noSeekPoints
		}
		r, err := report.Of(stage, hosts, 0)
		if err != nil || len(r.Delays) != 1 || r.Delays[0].Kind != want {
			t.Errorf("%d bytes: %v, %+v", size, err, r.Delays)
		}
	}
}

// Two commands on one node read an image. One of them gets nothing for 5 s, while the other downloads.
func TestWaitForAnotherCommandIsNoOutage(t *testing.T) {
	for otherDown, isOutage := range map[time.Duration]bool{0: false, 5 * second: true} {
		var stages []control.Record
		for id, down := range map[string]time.Duration{"a": 5 * second, "b": otherDown} {
			stages = append(stages, control.Record{
				ID: id, Job: "slurm-1", Image: "localhost/app:1", Hosts: []string{"n1"}, Agentless: true, Asked: control.Mounted, Began: began,
				State:     control.HostState{Host: "n1", Phase: control.PhaseDone, Took: second, Bytes: control.Sources{Origin: 20e6}},
				StartWait: &control.StartWait{Spans: []control.Phase{{End: second}}, Downtime: down},
				Waits:     control.Waits{Reads: 10 * second, Origin: 10 * second},
			})
		}
		all, err := report.OfJob(stages, []control.HostRecords{{Host: "n1", Records: stages}}, 0)
		if err != nil || len(all) != 2 {
			t.Fatal(all, err)
		}
		for _, r := range all {
			if strings.Contains(r.Delays[0].Cause, "data stopped") != isOutage {
				t.Errorf("the other command got nothing for %v: %+v", otherDown, r.Delays)
			}
		}
	}
}

// A command runs for the first 3 s of another's download, whose data then stops for 30 s.
func TestShortCommandDoesNotHideAnOutage(t *testing.T) {
	command := func(id string, reads, down time.Duration) control.Record {
		return control.Record{
			ID: id, Job: "slurm-1", Image: "localhost/app:1", Hosts: []string{"n1"}, Agentless: true, Asked: control.Mounted, Began: began,
			State:     control.HostState{Host: "n1", Phase: control.PhaseDone, Took: second, Bytes: control.Sources{Origin: 20e6}},
			StartWait: &control.StartWait{Spans: []control.Phase{{End: second}}, Downtime: down},
			Waits:     control.Waits{Reads: reads, Origin: reads},
		}
	}
	stages := []control.Record{command("long", 40*second, 30*second), command("short", 2*second, 0)}
	all, err := report.OfJob(stages, []control.HostRecords{{Host: "n1", Records: stages}}, 0)
	if err != nil || !strings.Contains(all[0].Delays[0].Cause, "data stopped for 30 s") {
		t.Errorf("%+v, %v", all[0].Delays, err)
	}
}

// Slurm suspends a job without agents for 12 s of its download.
func TestSuspendedJobBlamesNeitherRegistryNorAgent(t *testing.T) {
	c := control.Record{
		ID: "a", Job: "slurm-1", Image: "localhost/app:1", Hosts: []string{"n1"}, Agentless: true, Asked: control.Mounted, Began: began,
		State:     control.HostState{Host: "n1", Phase: control.PhaseDone, Took: second, Bytes: control.Sources{Origin: 20e6}},
		StartWait: &control.StartWait{Spans: []control.Phase{{End: second}}},
		Waits:     control.Waits{Reads: 14 * second, Origin: 14 * second, Work: control.Work{Paused: 12 * second}},
	}
	r, err := report.Of(c, []control.HostRecords{{Host: "n1", Records: []control.Record{c}}}, 0)
	if err != nil {
		t.Fatal(err)
	}
	d := r.Delays[0]
	if text := r.Reads.Source + d.Cause; strings.Contains(text, "agent") || strings.Contains(text, "registry") || !strings.Contains(d.Remedy, "suspended") {
		t.Errorf("%s: %+v", r.Reads.Source, d)
	}
}

// A command resolves its image for 10 s, and downloads it for 10 s. It is suspended for 8 s of one of these phases.
func TestPauseExplainsOnlyItsOwnPhase(t *testing.T) {
	for pausedPhase, early := range map[string]time.Duration{control.PartResolve: 8 * second, control.PartDownload: 0} {
		c := control.Record{
			ID: "a", Job: "slurm-1", Image: "localhost/app:1", Hosts: []string{"n1"}, Agentless: true, Asked: control.Mounted, Began: began,
			State: control.HostState{Host: "n1", Phase: control.PhaseDone, Took: 20 * second},
			StartWait: &control.StartWait{Resolving: 10 * second, Fetching: 10 * second, Spans: []control.Phase{
				{Name: control.PartResolve, End: 10 * second}, {Name: control.PartDownload, Start: 10 * second, End: 20 * second},
			}},
			Work: control.Work{Paused: 8 * second, PausedResolving: early},
		}
		r, err := report.Of(c, []control.HostRecords{{Host: "n1", Records: []control.Record{c}}}, 0)
		if err != nil || len(r.Delays) != 2 {
			t.Fatalf("%+v, %v", r, err)
		}
		for _, d := range r.Delays {
			if isPause := d.Phase == pausedPhase; strings.Contains(d.Cause, "did not run") != isPause || (d.Kind == report.CauseOrigin) == isPause {
				t.Errorf("paused in %s: %+v", pausedPhase, d)
			}
		}
	}
}

// Resolving takes 4 s, in which the node's disk is busy for 3 s: stalled, or with another job's fast download.
func TestStalledDiskInALookupIsNoSlowRegistry(t *testing.T) {
	for written, isRegistry := range map[int64]bool{8e6: false, 3e9: true} {
		c := control.Record{
			ID: "a", Job: "slurm-1", Image: "localhost/app:1", Hosts: []string{"n1"}, Asked: control.Mounted, Began: began,
			State:     control.HostState{Host: "n1", Phase: control.PhaseDone, Took: 4 * second},
			StartWait: &control.StartWait{Spans: []control.Phase{{Name: control.PartResolve, End: 4 * second}}, Resolving: 4 * second},
			Work:      control.Work{Write: 3 * second, Written: written},
		}
		r, err := report.Of(c, []control.HostRecords{{Host: "n1", Records: []control.Record{c}}}, 0)
		if err != nil {
			t.Fatal(err)
		}
		if d := r.Delays[0]; (d.Kind == report.CauseOrigin) != isRegistry || strings.Contains(d.Cause, "write to its disk") == isRegistry {
			t.Errorf("with %d bytes written: %+v", written, d)
		}
	}
}

// Two tasks of an array share a cache under different host names. One downloads an image that has no index, and the other waits for it.
func TestTaskThatFetchedNothingHasWaitedForAMissingIndex(t *testing.T) {
	var stages []control.Record
	var hosts []control.HostRecords
	for _, node := range []string{"n1", "n2"} {
		c := control.Record{
			ID: node, Job: "slurm-" + node, Image: "localhost/app:1", Hosts: []string{node}, Agentless: true, Asked: control.Mounted, Began: began,
			State: control.HostState{Host: node, Phase: control.PhaseDone, Took: 8 * second, Phases: []control.Phase{
				{Name: control.PointResolved, End: second / 10}, {Name: control.PointIndexed, End: 8 * second},
			}},
			StartWait: &control.StartWait{Spans: []control.Phase{{End: 8 * second}}},
		}
		if node == "n1" {
			c.State.Bytes.Origin, c.StartWait.Unindexed, c.StartWait.Fetching = 56e6, c.Image, 7*second
		}
		stages, hosts = append(stages, c), append(hosts, control.HostRecords{Host: node, Records: []control.Record{c}})
	}
	all, err := report.OfJob(stages, hosts, 0)
	if err != nil || !strings.Contains(all[1].Delays[0].Remedy, "muster index push") {
		t.Errorf("%+v, %v", all[1].Delays, err)
	}
}

// A node has an image's layers but not their indexes. It gives up on a slow registry after 2 s, and mounts the image 4 s later.
func TestCachedLayersAreNotSaidToBeDownloaded(t *testing.T) {
	for size, want := range map[int64]string{7e6: "unexplained", 1e9: "cached layers had to be indexed"} {
		c := control.Record{
			ID: "a", Job: "slurm-1", Image: "localhost/app:1", Hosts: []string{"n1"}, Agentless: true, Asked: control.Mounted, Began: began,
			State: control.HostState{Host: "n1", Phase: control.PhaseDone, Took: 6 * second, Total: size, Offline: true, Phases: []control.Phase{
				{Name: control.PointResolved, End: 2 * second}, {Name: control.PointIndexed, End: 6 * second},
			}},
			StartWait: &control.StartWait{Spans: []control.Phase{{End: 6 * second}}, Resolving: 2 * second, Unindexed: "localhost/app:1"},
		}
		r, err := report.Of(c, []control.HostRecords{{Host: "n1", Records: []control.Record{c}}}, 0)
		if err != nil {
			t.Fatal(err)
		}
		if d := r.Delays[0]; !strings.Contains(d.Cause, want) || strings.Contains(d.Remedy, "index push") {
			t.Errorf("with %d bytes: %+v", size, d)
		}
	}
}
