package report_test

import (
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/internal/firewall"
	"github.com/muster-hpc/muster/report"
)

func TestSlowReads(t *testing.T) {
	shared := control.Sources{Origin: 50e6, Peer: 50e6}
	for _, x := range []struct {
		job, image, mount     string
		agentless             bool
		bytes                 control.Sources
		originWait            time.Duration
		source, remedy, never string
	}{
		{"slurm-1", "registry/app:1", "/m", false, shared, 50 * second, "registry", "--image-ready=complete", "muster.ready"},
		{"flux-f1", "registry/app:1", "/m", false, shared, 50 * second, "registry", "-o muster.ready=complete", "--image"},
		{"slurm-1", "registry/app:1", "", false, shared, 50 * second, "registry", "muster prestage", "ready"},
		{"slurm-1", "registry/app:1", "", true, control.Sources{}, 50 * second, "registry", "mirror", "prestage"},
		{"slurm-1", "/shared/model", "/m", false, shared, 50 * second, "file system", "muster stage", "registry"},
		{"slurm-1", "registry/app:1", "/m", false, shared, second, "other nodes", "links and the load of the job's nodes", "mirror"},
		{"slurm-1", "/shared/model", "", false, control.Sources{Store: 100e6}, 0, "agent's cache", "store.dir", "muster stage"},
	} {
		stage, hosts := stageOf(2)
		stage.Job, stage.Image, stage.Agentless, stage.Asked = x.job, x.image, x.agentless, control.Mounted
		for i, waits := range []control.Waits{{Reads: 40 * second, Origin: x.originWait}, {Reads: 60 * second, Origin: x.originWait}} {
			c := &hosts[i].Records[0]
			c.Waits, c.State.Took, c.State.Phases, c.State.Mount, c.State.Bytes = waits, second, nil, x.mount, x.bytes
		}
		r, err := report.Of(stage, hosts, 36)
		if err != nil || len(r.Delays) != 1 {
			t.Fatalf("%+v: %v, %+v", x, err, r)
		}
		if want := (report.Reads{Seconds: 60, Host: "node0001", NodeSeconds: 100, Source: x.source}); *r.Reads != want {
			t.Errorf("%+v: %+v", x, r.Reads)
		}
		near(t, "the cost of the reads", r.Money.Reads, 1)
		near(t, "the makespan", r.Makespan, 1.01)
		if d := r.Delays[0]; d.Phase != "read" || !strings.Contains(d.Remedy, x.remedy) || strings.Contains(d.Remedy, x.never) {
			t.Errorf("%+v: %+v", x, d)
		}
	}
}

func TestOnlySlurmJobsGetSlurmsRemedy(t *testing.T) {
	for job, asked := range map[string]control.Ready{"slurm-1": control.Mounted, "flux-f1": control.Mounted, "slurm-ns/a": "running"} {
		stage, hosts := stageOf(2)
		late := &hosts[1].Records[0]
		stage.Job, stage.Asked, late.Began, late.State.Mount = job, asked, began.Add(time.Minute), "/m"
		r, err := report.Of(stage, hosts, 0)
		if err != nil || len(r.Delays) == 0 || r.Delays[0].Phase != "start" || strings.Contains(r.Delays[0].Remedy, "PrologFlags=Alloc") != (job == "slurm-1") {
			t.Errorf("%s: %v, %+v", job, err, r)
		}
	}
}

func TestFirewallIsNotBlamedOnTheSource(t *testing.T) {
	stage, hosts := stageOf(1)
	stage.Image, stage.Asked = "/shared/app.sif", control.Mounted
	c := &hosts[0].Records[0]
	c.Waits, c.State.Took = control.Waits{Reads: 40 * second, Origin: 40 * second}, 4*second
	c.State.Phases = []control.Phase{{Name: control.PointResolved, End: second / 10}, {Name: control.PointIndexed, End: second / 5}}
	c.State.Fallback = "the agent on node0000 cannot reach the one on node0001, so each may download the image"
	c.State.Bytes.Peer = 0
	r, err := report.Of(stage, hosts, 0)
	if err != nil || len(r.Delays) != 2 {
		t.Fatalf("%v, %+v", err, r)
	}
	for _, d := range r.Delays {
		if !strings.HasPrefix(d.Cause, "the agents could not reach each other") || strings.Contains(d.Remedy, "file system") {
			t.Errorf("%+v", d)
		}
	}
}

func TestOneUnreachableAgentDoesNotHideASlowSource(t *testing.T) {
	stage, hosts := stageOf(1)
	stage.Asked = control.Mounted
	c := &hosts[0].Records[0]
	c.Waits, c.State.Bytes.Peer = control.Waits{Reads: 40 * second, Origin: 40 * second}, 1e6
	c.State.Fallback = "the agent on node0000 cannot reach the one on node0001, so each may download the image"
	r, err := report.Of(stage, hosts, 0)
	if err != nil || r.Delays[0].Kind != report.CauseOrigin {
		t.Fatalf("%v, %+v", err, r)
	}
}

func TestReadsBeforeAnImageIsComplete(t *testing.T) {
	stage, hosts := stageOf(2)
	for i := range hosts {
		c := &hosts[i].Records[0]
		c.Waits, c.State.Took, c.State.Phases = control.Waits{Reads: 19 * second}, 30*second, nil
		c.StartWait = &control.StartWait{Spans: []control.Phase{{End: 10 * second}}, Fetching: 29 * second}
	}
	r, err := report.Of(stage, hosts, 0)
	if err != nil || r.Reads.Source != "registry" {
		t.Errorf("%v, %+v", err, r.Reads)
	}
}

func TestSlowLinkOfANodeThatReadsFromPeers(t *testing.T) {
	for slow, want := range map[int]string{1: "network link of node node0000", 2: "other nodes"} {
		stage, hosts := stageOf(5)
		stage.Asked = control.Mounted
		for i := range hosts {
			c, took := &hosts[i].Records[0], second
			if i < slow {
				took = 20 * second
			}
			c.State.Took, c.State.Phases, c.State.Bytes = second, nil, control.Sources{Peer: 20e6}
			c.Waits = control.Waits{Reads: took, Work: control.Work{Peer: took, Paced: 20e6}}
		}
		r, err := report.Of(stage, hosts, 0)
		if err != nil || r.Reads.Source != want {
			t.Errorf("%d slow nodes: %v, %+v", slow, err, r.Reads)
		}
	}
}

// The registry limits the background download for 20 s. Reads on one node take as long, because of its link.
func TestSlowLinkIsNotBlamedOnTheBackgroundDownload(t *testing.T) {
	for othersWait, want := range map[time.Duration]string{0: "network link of node node0000", 18 * second: "registry"} {
		stage, hosts := stageOf(4)
		stage.Asked = control.Mounted
		for i := range hosts {
			c := &hosts[i].Records[0]
			c.State.Took, c.State.Phases, c.State.Bytes = second, nil, control.Sources{Origin: 10e6, Peer: 20e6}
			c.Waits = control.Waits{Reads: othersWait, Origin: 20 * second, Work: control.Work{Peer: second, Paced: 20e6}}
			if i == 0 {
				c.State.Bytes = control.Sources{Peer: 20e6}
				c.Waits = control.Waits{Reads: 20 * second, Work: control.Work{Peer: 20 * second, Paced: 20e6}}
			}
		}
		r, err := report.Of(stage, hosts, 0)
		if err != nil || r.Reads.Source != want {
			t.Errorf("if the others' reads wait for %v: %v, %+v", othersWait, err, r.Reads)
		}
	}
}

func TestFirewallBetweenTasksIsNamedBeforeTheIndex(t *testing.T) {
	stage, hosts := stageOf(2)
	stage.Asked, stage.Agentless = control.Mounted, true
	for i := range hosts {
		c := &hosts[i].Records[0]
		c.State.Phases = []control.Phase{{Name: control.PointResolved, End: second / 10}, {Name: control.PointIndexed, End: 10 * second}}
		c.StartWait = &control.StartWait{Spans: []control.Phase{{End: 10 * second}}, Unindexed: stage.Image}
		c.State.Bytes = control.Sources{Origin: c.State.Total}
	}
	hosts[0].Records[0].State.Fallback = firewall.BetweenTasks("node0000", "node0001")
	r, err := report.Of(stage, hosts, 0)
	if err != nil || !strings.HasPrefix(r.Delays[0].Cause, "the tasks could not reach each other") {
		t.Errorf("%v, %+v", err, r.Delays)
	}
}

func TestCrashedNodeIsNoFirewall(t *testing.T) {
	for copies, want := range map[int64]string{1: "the image has no usable layer index", 2: "node node0002 could not be reached, and "} {
		stage, hosts := stageOf(3)
		stage.Asked, hosts[2].Records = control.Mounted, nil
		for i := range 2 {
			c := &hosts[i].Records[0]
			c.State.Phases = []control.Phase{{Name: control.PointResolved, End: second / 10}, {Name: control.PointIndexed, End: 10 * second}}
			c.StartWait = &control.StartWait{Spans: []control.Phase{{End: 10 * second}}, Unindexed: stage.Image}
			c.State.Bytes = control.Sources{Origin: copies * 50e6, Peer: 100e6 - copies*50e6}
			c.State.Fallback = "the agent on " + c.State.Host + " cannot reach the one on node0002, so each may download the image"
		}
		r, err := report.Of(stage, hosts, 0)
		if err != nil || !strings.HasPrefix(r.Delays[0].Cause, want) {
			t.Fatalf("%d copies: %v, %+v", copies, err, r.Delays)
		}
		if len(r.Notes) != 1 || !strings.Contains(r.Notes[0], "unless it has failed") {
			t.Errorf("the notes are %q", r.Notes)
		}
	}
}

// Both nodes have fetched half of the image, and one had its half before the program read.
func TestOneNodesWaitDoesNotBlameTheRegistry(t *testing.T) {
	stage, hosts := stageOf(2)
	stage.Asked = control.Mounted
	for i, waits := range []control.Waits{{Reads: 6 * second, Origin: 6 * second}, {}} {
		c := &hosts[i].Records[0]
		c.Waits, c.State.Took, c.State.Phases, c.State.Bytes = waits, second, nil, control.Sources{Origin: 50e6, Peer: 50e6}
	}
	r, err := report.Of(stage, hosts, 0)
	if err != nil || len(r.Delays) != 1 || r.Delays[0].Kind != report.CauseUnknown {
		t.Errorf("%v, %+v", err, r)
	}
}

// After an agent's restart, a running program's lease is a new stage that no start has waited for.
func TestRenewedLeaseIsNotCalledAPrefetch(t *testing.T) {
	for reads, wantNote := range map[time.Duration]bool{0: true, 2 * second: false} {
		stage, hosts := stageOf(1)
		c := &hosts[0].Records[0]
		c.StartWait, c.Waits.Reads = &control.StartWait{}, reads
		r, err := report.Of(stage, hosts, 0)
		if err != nil || strings.Contains(strings.Join(r.Notes, " "), "no wait for this image") != wantNote {
			t.Errorf("after reads of %v: %v, %q", reads, err, r.Notes)
		}
	}
}

// One rank reads 12 MB from the registry for 10 s, after the others have sent it an index and ended.
func TestPeersThatSentNoDataAreNotBlamed(t *testing.T) {
	stage, hosts := stageOf(3)
	for i := range hosts {
		c := &hosts[i].Records[0]
		c.State.Took, c.State.Phases, c.Work = second, nil, control.Work{}
		c.Waits, c.State.Bytes = control.Waits{Origin: time.Millisecond}, control.Sources{Origin: 1e5, Peer: 7e3}
	}
	reader := &hosts[1].Records[0]
	reader.Waits, reader.State.Bytes.Origin = control.Waits{Reads: 10 * second, Origin: 10 * second}, 12e6
	r, err := report.Of(stage, hosts, 0)
	if err != nil || r.Reads.Source != "registry" || !strings.Contains(r.Delays[0].Cause, "unless a node's link") {
		t.Errorf("%+v, %v", r, err)
	}
	reader.State.Bytes.Peer = 5e6
	if r, err = report.Of(stage, hosts, 0); err != nil || r.Reads.Source == "other nodes" {
		t.Errorf("with some data from peers: %+v, %v", r.Reads, err)
	}
}

// Two nodes fetch from the registry for 17 s, and one or both get nothing for 4 s of that.
func TestOneStarvedNodeIsNoOutage(t *testing.T) {
	for other, want := range map[time.Duration]string{0: "stopped for 4 s on node node0000", 4 * second: "stopped for 4 s"} {
		stage, hosts := stageOf(2)
		stage.Asked = control.Mounted
		for i, down := range []time.Duration{4 * second, other} {
			c := &hosts[i].Records[0]
			c.State.Took, c.State.Phases, c.State.Bytes = second, nil, control.Sources{Origin: 30e6, Peer: 30e6}
			c.Waits = control.Waits{Reads: 17 * second, Origin: 17 * second}
			c.StartWait = &control.StartWait{Spans: []control.Phase{{End: second}}, Downtime: down}
		}
		r, err := report.Of(stage, hosts, 0)
		if err != nil || len(r.Delays) != 1 || !strings.HasSuffix(r.Delays[0].Cause, want) {
			t.Errorf("%v, %+v", err, r.Delays)
		}
	}
}

// The registry is down while four nodes read. Only those with a request open notice it.
func TestAnOutageIsNotAttributedToOneOfItsWitnesses(t *testing.T) {
	stage, hosts := stageOf(4)
	stage.Asked = control.Mounted
	for i, down := range []time.Duration{8 * second, 0, 13 * second, 9 * second} {
		c := &hosts[i].Records[0]
		c.State.Took, c.State.Phases, c.State.Bytes = second, nil, control.Sources{Origin: 10e6, Peer: 30e6}
		c.Waits = control.Waits{Reads: 15 * second, Origin: 15 * second}
		c.StartWait = &control.StartWait{Spans: []control.Phase{{End: second}}, Downtime: down}
	}
	if r, err := report.Of(stage, hosts, 0); err != nil || !strings.HasSuffix(r.Delays[0].Cause, "stopped for 13 s") {
		t.Errorf("%+v, %v", r.Delays, err)
	}
}

// The only other node is down, so this one downloads one copy, as the two would have done together.
func TestDeadPeerIsNoCauseOfTheOnlyDownload(t *testing.T) {
	stage, hosts := stageOf(2)
	stage.Asked, hosts[1].Records = control.Mounted, nil
	c := &hosts[0].Records[0]
	c.State.Phases = []control.Phase{{Name: control.PointResolved, End: second / 10}, {Name: control.PointIndexed, End: 10 * second}}
	c.StartWait = &control.StartWait{Spans: []control.Phase{{End: 10 * second}}, Unindexed: stage.Image}
	c.State.Bytes, c.State.Fallback = control.Sources{Origin: c.State.Total}, firewall.BetweenTasks("node0000", "node0001")
	r, err := report.Of(stage, hosts, 0)
	if err != nil || !strings.HasPrefix(r.Delays[0].Cause, "the image has no usable layer index") || !strings.Contains(r.Notes[0], "node0001") {
		t.Errorf("%v, %+v", err, r)
	}
}

// The reads of four nodes wait 10 s, and one node's writes take 9 s. The other nodes have waited for the registry, or hardly at all.
func TestSlowDiskDoesNotHideASlowRegistry(t *testing.T) {
	for forRegistry, isNamed := range map[time.Duration]bool{9 * second: true, second / 5: false} {
		stage, hosts := stageOf(4)
		for i := range hosts {
			c := &hosts[i].Records[0]
			c.Asked, c.State.Bytes = control.Mounted, control.Sources{Origin: c.State.Total / 4, Peer: c.State.Total * 3 / 4}
			c.Waits = control.Waits{Reads: 10 * second, Origin: forRegistry}
		}
		stage.Asked, hosts[2].Records[0].Waits.Origin, hosts[2].Records[0].Waits.Work.Write = control.Mounted, 10*second, 9*second
		r, err := report.Of(stage, hosts, 0)
		if err != nil {
			t.Fatal(err)
		}
		d := r.Delays[0]
		if strings.Contains(d.Cause, "registry") != isNamed || !strings.Contains(d.Cause, "node0002 was slow to write") {
			t.Errorf("after %v for the registry: %+v", forRegistry, d)
		}
	}
}

// All nodes download in the background for 20 s. Only one node's reads wait, for its stalled disk.
func TestBackgroundDownloadDoesNotExplainReadsBehindADisk(t *testing.T) {
	stage, hosts := stageOf(4)
	for i := range hosts {
		c := &hosts[i].Records[0]
		c.Asked, c.State.Bytes = control.Mounted, control.Sources{Origin: c.State.Total / 4, Peer: c.State.Total * 3 / 4}
		c.Waits = control.Waits{Origin: 20 * second}
	}
	stage.Asked, hosts[2].Records[0].Waits.Reads, hosts[2].Records[0].Waits.Work.Write = control.Mounted, 4*second, 3500*time.Millisecond
	r, err := report.Of(stage, hosts, 0)
	if err != nil || r.Reads.Source != "disk of node node0002" {
		t.Errorf("%+v, %v", r.Reads, err)
	}
}

// One agent has restarted during reads that a slow registry delays. The nodes have still shared one copy.
func TestRestartDoesNotMakeReadsAWaitForTheNetwork(t *testing.T) {
	stage, hosts := stageOf(2)
	for i := range hosts {
		c := &hosts[i].Records[0]
		c.Asked, c.State.Bytes = control.Mounted, control.Sources{Origin: c.State.Total / 2, Peer: c.State.Total / 2}
		c.Waits = control.Waits{Reads: 9 * second, Work: control.Work{Peer: second / 10}}
	}
	stage.Asked, hosts[0].Records[0].State.Fallback = control.Mounted, firewall.BetweenTasks("node0000", "node0001")
	r, err := report.Of(stage, hosts, 0)
	if err != nil {
		t.Fatal(err)
	}
	if d := r.Delays[0]; d.Phase != "read" || d.Kind != report.CauseUnknown {
		t.Errorf("%+v", d)
	}
}

// One node receives slowly for 1.5 s of reads. That is its link, unless it was writing for most of that time.
func TestShortStallOfADiskIsNoSlowLink(t *testing.T) {
	for write, want := range map[time.Duration]string{0: "network link of node node0002", 1400 * time.Millisecond: "image's data"} {
		stage, hosts := stageOf(4)
		for i := range hosts {
			c := &hosts[i].Records[0]
			c.Asked, c.State.Bytes = control.Mounted, control.Sources{Peer: 30e6}
			c.Waits = control.Waits{Reads: second / 10, Work: control.Work{Peer: second / 10, Paced: 30e6}}
		}
		stage.Asked = control.Mounted
		hosts[2].Records[0].Waits = control.Waits{Reads: 1500 * time.Millisecond, Work: control.Work{Peer: 1500 * time.Millisecond, Paced: 30e6, Write: write}}
		hosts[0].Records[0].Waits.Work.Write = second // for another job
		if r, err := report.Of(stage, hosts, 0); err != nil || r.Reads.Source != want {
			t.Errorf("with %v of writes: %+v, %v", write, r.Reads, err)
		}
	}
}

// A disk stalls for 6 s of 8.4 s of reads, which is too little to name it. The other nodes have sent the data.
func TestStalledDiskIsNotBlamedOnTheOtherNodes(t *testing.T) {
	for write, want := range map[time.Duration]string{0: "other nodes", 6 * second: "image's data"} {
		stage, hosts := stageOf(3)
		for i := range hosts {
			c := &hosts[i].Records[0]
			c.Asked, c.State.Bytes = control.Mounted, control.Sources{Peer: 30e6}
			c.Waits = control.Waits{Reads: 7 * second, Work: control.Work{Peer: 3 * second, Paced: 30e6}}
		}
		stage.Asked, hosts[1].Records[0].Waits.Reads, hosts[1].Records[0].Waits.Work.Write = control.Mounted, 8400*time.Millisecond, write
		if r, err := report.Of(stage, hosts, 0); err != nil || r.Reads.Source != want {
			t.Errorf("with %v of writes: %+v, %v", write, r.Reads, err)
		}
	}
}

// Without agents, two commands on one node read an image. One writes it to a slow disk, and the other waits for that.
func TestCommandThatWaitsForAnothersWritesIsNoWitnessOfTheRegistry(t *testing.T) {
	var stages []control.Record
	for i, write := range []time.Duration{9 * second, 0} {
		stages = append(stages, control.Record{
			ID: string(rune('a' + i)), Job: "slurm-1", Image: "localhost/app:1", Hosts: []string{"n1"}, Agentless: true, Asked: control.Mounted, Began: began,
			State:     control.HostState{Host: "n1", Phase: control.PhaseDone, Took: second, Bytes: control.Sources{Origin: 20e6}},
			StartWait: &control.StartWait{Spans: []control.Phase{{End: second}}},
			Waits:     control.Waits{Reads: 10 * second, Origin: 10 * second, Work: control.Work{Write: write}},
		})
	}
	all, err := report.OfJob(stages, []control.HostRecords{{Host: "n1", Records: stages}}, 0)
	if err != nil || all[0].Reads.Source != "disk of node n1" {
		t.Errorf("%+v, %v", all[0].Reads, err)
	}
}
