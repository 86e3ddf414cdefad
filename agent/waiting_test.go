package agent_test

import (
	"context"
	"fmt"
	"io"
	"math"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/costmodel"
	"github.com/muster-hpc/muster/internal/memnet"
	"github.com/muster-hpc/muster/report"
	"github.com/muster-hpc/muster/tests/registry"
	"github.com/muster-hpc/muster/ztoc"
)

const timedJobName = "slurm-7"

// A timedJob plays the hooks and the programs of a job on four nodes, and times them with its own clock.
type timedJob struct {
	*world
	controller *node
	nodes      []*node
	request    control.StageRequest
	since      time.Time

	mu      sync.Mutex
	lost    time.Duration // by all nodes together, including their waits for each other
	blocked time.Duration // in the nodes' own requests
}

func newTimedJob(t *testing.T, indexed bool) *timedJob {
	j := &timedJob{world: newWorld(t, 12<<20), since: time.Now()}
	if indexed {
		j.index()
	}
	all := j.swarm(5, j.configure)
	j.controller, j.nodes = all[0], all[1:]
	j.request = control.StageRequest{Job: timedJobName, Image: j.image, Ready: control.Mounted, UID: -1, Here: true, NoMount: true}
	for _, n := range j.nodes {
		j.request.Hosts = append(j.request.Hosts, n.name+"="+n.agent.Addr())
	}
	// A node that gossip has missed learns of a member when it next compares its list with a random peer's, after up to 45 s. That peer
	// may lack the member too.
	for _, n := range all {
		j.within(10*time.Minute, func() bool { return len(n.agent.Node().Members()) == len(all) })
	}
	return j
}

func (j *timedJob) configure(i int, o *agent.Options) {
	j.joinGossip(i, o)
	o.FetchOn, o.ServeOthers, o.ExitCode = true, true, registryExitCode
	o.Scheduler = func(name string) bool { return name == "n0" }
}

func (j *timedJob) observe(total *time.Duration, d time.Duration) {
	j.mu.Lock()
	defer j.mu.Unlock()
	*total += d
}

// startOn requests images on some nodes. The program starts when all of them are ready.
func (j *timedJob) startOn(nodes []*node, attempts int, requests ...control.StageRequest) {
	began := time.Now()
	cluster.FanOut(nodes, len(nodes), func(n *node) []bool {
		defer func() { j.observe(&j.blocked, time.Since(began)) }()
		return cluster.FanOut(requests, len(requests), func(q control.StageRequest) bool {
			for attempt := 1; ; attempt++ {
				q.Waited = time.Since(began)
				r, err := n.client.Stage(j.t.Context(), q, nil)
				if err != nil {
					j.t.Error(err)
				}
				if err != nil || r.Failed == 0 || attempt == attempts {
					return true
				}
				time.Sleep(5 * time.Second)
			}
		})
	})
	j.observe(&j.lost, time.Since(began)*time.Duration(len(nodes)))
}

// runCommand runs a command on all nodes, which is killed after some time, or ends once it has the image.
func (j *timedJob) runCommand(limit time.Duration) {
	began := time.Now()
	cluster.FanOut(j.nodes, len(j.nodes), func(n *node) error {
		defer func() { j.observe(&j.blocked, time.Since(began)) }()
		ctx, cancel := context.WithTimeout(j.t.Context(), limit)
		defer cancel()
		return n.agent.Lease(ctx, control.Caller{}, j.request, func(e control.LeaseEvent) error {
			if e.Image != nil {
				cancel()
			}
			return nil
		})
	})
	j.observe(&j.lost, time.Since(began)*time.Duration(len(j.nodes)))
}

func (j *timedJob) start() { j.startOn(j.nodes, 100, j.request) }

func (j *timedJob) startWhenComplete() {
	j.request.Ready = control.Complete
	j.start()
}

// read reads the whole layer on every node, and reports the wait as a mount does.
func (j *timedJob) read() { j.readOn(j.nodes) }

func (j *timedJob) readOn(nodes []*node) {
	id := agent.OrderID(timedJobName, j.image)
	for _, err := range cluster.FanOut(nodes, len(nodes), func(n *node) error {
		began := time.Now()
		if err := n.readAndDiscard(control.ReadRequest{Job: id, Blob: j.layers[0], Range: ztoc.Range{End: j.size}}); err != nil {
			return err
		}
		j.observe(&j.lost, time.Since(began))
		j.observe(&j.blocked, time.Since(began))
		return n.client.ReadWait(j.t.Context(), control.ReadWaitRequest{Job: id, Added: time.Since(began)})
	}) {
		j.must(err)
	}
}

func (j *timedJob) end() {
	for _, n := range j.nodes {
		j.runEpilog(n, timedJobName)
	}
}

// slowRegistry makes one copy of the image take 20 s.
func (j *timedJob) slowRegistry() {
	j.links.Host(registryHost).SetLink(memnet.Link{Rate: j.size / 20, Latency: time.Millisecond})
}

// slowLinks makes some nodes take 20 s to receive the image.
func (j *timedJob) slowLinks(nodes ...*node) {
	for _, n := range nodes {
		j.links.Host(n.name).SetLink(memnet.Link{Rate: j.size / 20, Latency: defaultLink.Latency})
	}
}

// slowDisk makes one node take 20 s to write the image.
func (j *timedJob) slowDisk() {
	disk := make(chan struct{}, 1)
	j.nodes[2].agent.DelayWrites(func(bytes int) {
		disk <- struct{}{}
		time.Sleep(20 * time.Second * time.Duration(bytes) / time.Duration(j.size))
		<-disk
	})
}

func (j *timedJob) prefetch(lead time.Duration) {
	q := j.request
	q.Announce, q.Here = true, false
	_, err := j.controller.client.Stage(j.t.Context(), q, nil)
	j.must(err)
	time.Sleep(lead)
}

// usersStage is the request of 'muster stage --ready complete --no-mount'.
func (j *timedJob) usersStage() control.StageRequest {
	return control.StageRequest{Image: j.image, Hosts: j.request.Hosts, Ready: control.Complete, UID: -1, NoMount: true}
}

// stageInScript makes that request in the job's script, once its credential helper has taken some time. All nodes wait for the script.
func (j *timedJob) stageInScript(helper time.Duration) {
	q, began := j.usersStage(), time.Now()
	time.Sleep(helper)
	q.Within, q.Waited, q.CredentialHelper = timedJobName, helper, helper
	_, err := j.nodes[0].client.Stage(j.t.Context(), q, func(e control.StageEvent) {
		for _, h := range e.Hosts {
			if h.Done() {
				j.observe(&j.blocked, time.Since(began))
			}
		}
	})
	j.must(err)
	j.observe(&j.lost, 4*time.Since(began))
}

func (j *timedJob) records(q control.RecordsRequest) (stages []control.Record, hosts []control.HostRecords) {
	j.must(j.controller.client.Records(j.t.Context(), q, func(e control.RecordsEvent) {
		stages, hosts = append(stages, e.Stages...), append(hosts, e.Hosts...)
	}))
	return stages, hosts
}

func (j *timedJob) expectNear(what string, got float64, observed time.Duration) {
	j.t.Helper()
	j.t.Logf("%s: %.2f node-seconds; observed: %.2f", what, got, observed.Seconds())
	if want := observed.Seconds(); math.Abs(got-want) > max(0.5, want/10) {
		j.t.Errorf("%s has %.2f node-seconds, but the test observed %.2f", what, got, want)
	}
}

// expectReports checks the job's report and the period's against the test's clock.
func (j *timedJob) expectReports(cause report.Cause) {
	stages, hosts := j.records(control.RecordsRequest{Job: timedJobName})
	for _, h := range hosts {
		for i := range h.Records {
			h.Records[i].Work.Busy = 0 // the real machine's load means nothing in virtual time
		}
	}
	reports, err := report.OfJob(stages, hosts, 0)
	j.must(err)
	var waiting float64
	var causes []report.Cause
	for _, r := range reports {
		j.t.Logf("delays %+v, slow nodes %+v", r.Delays, r.Slow)
		waiting += r.Waiting
		hadOutage := regexp.MustCompile("absent|outage|requeue").MatchString(j.t.Name())
		if usable := costmodel.Usable(report.Events(r, report.Site{})); hadOutage && len(usable) > 0 {
			j.t.Errorf("a fit would take the outage for muster's speed: %+v", usable)
		}
		for _, d := range r.Delays {
			causes = append(causes, d.Kind)
		}
		for _, s := range r.Slow {
			if s.Cause != report.CauseUnknown {
				causes = append(causes, s.Cause)
			}
		}
		if r.Ready != r.Nodes {
			j.t.Errorf("%d of %d nodes were ready: %+v", r.Ready, r.Nodes, r)
		}
	}
	j.expectNear("the report", waiting, j.lost)
	if got := fmt.Sprint(slices.Compact(causes)); got != "["+string(cause)+"]" {
		j.t.Errorf("the causes are %s, want [%s]; nodes: %+v", got, cause, reports[0].Hosts)
	}

	if got := j.period().NodeHours * 3600; math.Abs(got-waiting) > 0.05 { // each report aligns the clocks anew
		j.t.Errorf("the period has %.2f node-seconds, and its only job %.2f", got, waiting)
	}
}

func (j *timedJob) period() *report.Period {
	period := report.NewCollector(j.since)
	_, hosts := j.records(control.RecordsRequest{Since: j.since})
	for _, h := range hosts {
		period.Add(h)
	}
	return period.Period(0)
}

// injectedDelays lack an init container, which only kubelet knows of. Package kubejob has those rows.
var injectedDelays = []struct {
	name  string
	cause report.Cause
	run   func(*timedJob)
}{
	{"none", "", (*timedJob).start},
	{"slow manifest", report.CauseOrigin, func(j *timedJob) {
		j.proxy.Inject(registry.Match{Ref: "1"}, -1, registry.Delay(4*time.Second))
		j.start()
	}},
	{"slow tag of an array", report.CauseOrigin, func(j *timedJob) {
		j.proxy.Inject(registry.Match{Ref: "1"}, -1, registry.Delay(4*time.Second))
		j.request.Array, j.request.Hosts = "array", j.request.Hosts[:1]
		isOwn := func() bool {
			owners := j.controller.agent.Node().Owners(j.request.Array+" "+j.image, 1, func(name string) bool { return name != "n0" })
			return owners[0].Name == j.nodes[0].name
		}
		for isOwn() { // another node must make the request
			j.request.Array += "s"
		}
		j.startOn(j.nodes[:1], 1, j.request)
	}},
	{"slow registry", report.CauseOrigin, func(j *timedJob) {
		j.slowRegistry()
		j.startWhenComplete()
	}},
	{"absent registry", report.CauseOrigin, func(j *timedJob) {
		j.must(j.proxy.Down())
		time.AfterFunc(200*time.Second, func() { _ = j.proxy.Up() })
		j.start()
	}},
	{"cached image behind a slow registry", report.CauseOrigin, func(j *timedJob) {
		earlier := j.request
		earlier.Job, earlier.Ready, earlier.Waited = "earlier", control.Complete, -1
		j.prologs(j.nodes, earlier)
		j.proxy.Inject(registry.Match{}, -1, registry.Delay(15*time.Second))
		j.start()
	}},
	{"late node", "late node", func(j *timedJob) {
		j.startOn(j.nodes[:3], 1, j.request)
		time.Sleep(40 * time.Second)
		j.startOn(j.nodes[3:], 1, j.request)
	}},
	{"slow link", report.CauseLink, func(j *timedJob) {
		j.slowLinks(j.nodes[2])
		j.startWhenComplete()
	}},
	{"three slow links", report.CauseLink, func(j *timedJob) {
		j.slowLinks(j.nodes[1:]...)
		j.startWhenComplete()
	}},
	{"only slow links", report.CauseLink, func(j *timedJob) {
		j.slowLinks(j.nodes...)
		j.startWhenComplete()
	}},
	{"slow reads behind three slow links", report.CauseLink, func(j *timedJob) {
		j.slowLinks(j.nodes[1:]...)
		j.start()
		j.read()
	}},
	{"slow reads behind only slow links", report.CauseLink, func(j *timedJob) {
		j.slowLinks(j.nodes...)
		j.start()
		j.read()
	}},
	{"two nodes behind slow links", report.CauseLink, func(j *timedJob) {
		j.slowLinks(j.nodes...)
		j.request.Hosts, j.request.Ready = j.request.Hosts[:2], control.Complete
		j.startOn(j.nodes[:2], 1, j.request)
	}},
	{"outage during the download", report.CauseOrigin, func(j *timedJob) {
		j.slowRegistry()
		time.AfterFunc(5*time.Second, func() { _ = j.proxy.Down() })
		time.AfterFunc(15*time.Second, func() { _ = j.proxy.Up() })
		j.startWhenComplete()
	}},
	{"outage during reads", report.CauseOrigin, func(j *timedJob) {
		j.slowRegistry()
		j.start()
		time.AfterFunc(time.Second, func() { _ = j.proxy.Down() })
		time.AfterFunc(15*time.Second, func() { _ = j.proxy.Up() })
		j.read()
	}},
	{"one node's reads behind only slow links", report.CauseLink, func(j *timedJob) {
		j.slowLinks(j.nodes...)
		j.start()
		j.readOn(j.nodes[:1])
	}},
	{"slow disk", report.CauseDisk, func(j *timedJob) {
		j.slowDisk()
		j.startWhenComplete()
	}},
	{"slow reads behind a slow disk", report.CauseDisk, func(j *timedJob) {
		j.slowDisk()
		j.start()
		j.read()
	}},
	{"no index", "no index", func(j *timedJob) {
		j.slowRegistry()
		j.start()
	}},
	{"slow reads", report.CauseOrigin, func(j *timedJob) {
		j.slowRegistry()
		j.start()
		j.read()
	}},
	{"slow reads on the first node only", report.CauseOrigin, func(j *timedJob) {
		j.slowRegistry()
		j.start()
		j.readOn(j.nodes[:1])
	}},
	{"slow reads behind an earlier download", report.CauseOrigin, func(j *timedJob) {
		j.slowRegistry()
		earlier := j.request
		earlier.Job, earlier.Waited = "earlier", -1
		j.prologs(j.nodes[:1], earlier)
		j.start()
		j.read()
	}},
	{"slow reads behind a slow link", report.CauseLink, func(j *timedJob) {
		j.slowLinks(j.nodes[2])
		j.start()
		j.read()
	}},
	{"slow reads on the one node behind a slow link", report.CauseLink, func(j *timedJob) {
		j.slowLinks(j.nodes[2])
		j.start()
		j.readOn(j.nodes[2:3])
	}},
	{"prefetch", "", func(j *timedJob) {
		j.slowRegistry()
		j.prefetch(150 * time.Second)
		j.startWhenComplete()
	}},
	{"staged beforehand", "", func(j *timedJob) {
		j.slowRegistry()
		_, err := j.nodes[0].client.Stage(j.t.Context(), j.usersStage(), nil)
		j.must(err)
		j.startWhenComplete()
	}},
	{"staged by the script", report.CauseOrigin, func(j *timedJob) {
		j.slowRegistry()
		j.stageInScript(0)
		j.startWhenComplete()
	}},
	{"staged by the script while an agent does not respond", report.CauseUnknown, func(j *timedJob) {
		time.AfterFunc(8*time.Second, j.links.Partition(j.nodes[2].name))
		j.stageInScript(0)
	}},
	{"staged by the script after a credential helper", "credential helper", func(j *timedJob) { j.stageInScript(6 * time.Second) }},
	{"unfinished prefetch", report.CauseOrigin, func(j *timedJob) {
		j.slowRegistry()
		j.prefetch(10 * time.Second)
		j.startWhenComplete()
	}},
	{"requeue on other nodes", report.CauseOrigin, func(j *timedJob) {
		first, second := j.request, j.request
		first.Hosts, second.Hosts = first.Hosts[:2], second.Hosts[1:]
		j.must(j.proxy.Down())
		j.startOn(j.nodes[:2], 1, first)
		j.end()
		j.must(j.proxy.Up())
		time.Sleep(2 * time.Minute)
		j.startOn(j.nodes[1:], 1, second)
	}},
	{"quick requeue on the same nodes", report.CauseOrigin, func(j *timedJob) {
		j.must(j.proxy.Down())
		j.startOn(j.nodes, 1, j.request)
		j.end()
		j.must(j.proxy.Up())
		time.Sleep(7 * time.Second) // as short as a pause between attempts
		j.start()
	}},
	{"quick requeue of a command", report.CauseOrigin, func(j *timedJob) {
		j.proxy.Inject(registry.Match{Ref: "1"}, -1, registry.Delay(8*time.Second))
		j.runCommand(5 * time.Second)
		time.Sleep(7 * time.Second)
		j.runCommand(time.Minute)
	}},
	{"command with a stalled cache", report.CauseUnknown, func(j *timedJob) {
		j.request.Setup = 6 * time.Second
		time.Sleep(j.request.Setup)
		j.observe(&j.lost, 4*j.request.Setup)
		j.observe(&j.blocked, 4*j.request.Setup)
		j.runCommand(time.Minute)
	}},
	{"two images", report.CauseOrigin, func(j *timedJob) {
		other := j.request
		other.Image = j.proxy.Addr + "/test/image@" + string(j.resolved().Digest)
		j.proxy.Inject(registry.Match{Kind: registry.Manifest}, -1, registry.Delay(3*time.Second))
		j.startOn(j.nodes, 1, j.request, other)
	}},
}

func TestWaitingAgreesWithAStopwatch(t *testing.T) {
	for _, row := range injectedDelays {
		runInVirtualTime(t, row.name, func(t *testing.T) {
			j := newTimedJob(t, row.cause != "no index")
			row.run(j)
			time.Sleep(30 * time.Second) // the program runs
			j.end()
			j.expectReports(row.cause)
			var metric float64
			for _, n := range j.nodes {
				metric += n.agent.Metric("muster_wait_seconds_total")
			}
			j.expectNear("the metric", metric, j.blocked)
		})
	}
}

// Without an index, a node makes many requests at once, and may be ready before its streams from peers have ended.
func TestSlowLinksAreNamedWithoutAnIndex(t *testing.T) {
	for name, c := range map[string]struct {
		slow []int
		want string
	}{
		"all":   {[]int{0, 1, 2, 3}, "as slowly from each other"},
		"first": {[]int{0}, "node n1 received data slowly"},
		"third": {[]int{2}, "node n3 received data slowly"},
	} {
		runInVirtualTime(t, name, func(t *testing.T) {
			j := newTimedJob(t, false)
			for _, i := range c.slow {
				j.slowLinks(j.nodes[i])
			}
			j.start()
			stages, hosts := j.records(control.RecordsRequest{Job: timedJobName})
			for _, h := range hosts {
				for i, r := range h.Records {
					h.Records[i].Work.Busy = 0 // as in expectReports
					if max(r.Work.Origin, r.Work.Peer) > j.lost/4 {
						t.Errorf("node %s has waited longer than the start's %v: %+v", h.Host, j.lost/4, r.Work)
					}
				}
			}
			r, err := report.Of(stages[0], hosts, 0)
			j.must(err)
			if len(r.Delays) != 1 || !strings.Contains(r.Delays[0].Cause, c.want) {
				t.Errorf("the delays are %+v, want %q", r.Delays, c.want)
			}
		})
	}
}

func (j *timedJob) reportOf(job string) *report.Report {
	stages, hosts := j.records(control.RecordsRequest{Job: job})
	r, err := report.Of(stages[0], hosts, 0)
	j.must(err)
	return r
}

// A node whose agent is down records its start by itself, with the revision that it would have sent.
func TestRecordsOfACommandNameItsLaunch(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		j := newTimedJob(t, true)
		j.request.Revision = "step 0"
		j.runCommand(time.Minute)
		_, hosts := j.records(control.RecordsRequest{Job: timedJobName})
		var launches []string
		for _, h := range hosts {
			for _, r := range h.Records {
				if len(r.StartWait.Spans) > 0 { // a node may go on to fetch for the others
					launches = append(launches, r.Launch)
				}
			}
		}
		if want := slices.Repeat([]string{"step 0"}, len(j.nodes)); !slices.Equal(launches, want) {
			t.Errorf("got %q, want %q", launches, want)
		}
	})
}

// Three jobs start on the same four nodes at once, and then all their reads wait for the same 20 s.
func TestJobsDivideTheTimeOfTheirNodes(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		j := newTimedJob(t, true)
		j.slowRegistry()
		j.request.Ready = control.Complete
		jobs := []control.StageRequest{j.request, j.request, j.request}
		jobs[1].Job, jobs[2].Job = "slurm-8", "slurm-9"
		j.startOn(j.nodes, 1, jobs...)
		for range 20 {
			time.Sleep(time.Second)
			for _, n := range j.nodes {
				for _, q := range jobs {
					j.must(n.client.ReadWait(t.Context(), control.ReadWaitRequest{Job: agent.OrderID(q.Job, j.image), Added: time.Second}))
				}
				j.lost, j.blocked = j.lost+time.Second, j.blocked+time.Second
			}
		}
		var sum, exported, metric float64
		for _, q := range jobs {
			r := j.reportOf(q.Job)
			j.expectNear("the reads of "+q.Job, r.Reads.NodeSeconds, 80*time.Second/3)
			sum += r.Waiting
			for _, e := range report.Events(r, report.Site{}) {
				exported += e.Pull
			}
		}
		for _, n := range j.nodes {
			metric += n.agent.Metric("muster_wait_seconds_total")
		}
		j.expectNear("the sum of the jobs", sum, j.lost)
		j.expectNear("the CSV", exported, j.blocked)
		j.expectNear("the metric", metric, j.blocked)
		p := j.period()
		if math.Abs(p.NodeHours*3600-sum) > 0.05 || p.SavedBytes > 3*p.Images[0].Size {
			t.Errorf("the jobs have waited %.2f node-seconds, and the period has %+v", sum, p.Totals)
		}
	})
}

func TestReportNamesAnOutageThatHasEnded(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		j := newTimedJob(t, true)
		j.must(j.proxy.Down())
		time.AfterFunc(12*time.Second, func() { _ = j.proxy.Up() })
		j.start()
		if d := j.reportOf(timedJobName).Delays; len(d) != 1 || !strings.Contains(d[0].Cause, "attempts failed") {
			t.Errorf("%+v", d)
		}
	})
}

func TestCommandOutsideAJobIsNoWait(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		j := newTimedJob(t, false)
		j.slowRegistry()
		n := j.nodes[0]
		_ = n.agent.Lease(t.Context(), control.Caller{}, control.StageRequest{Image: j.image}, func(e control.LeaseEvent) error {
			if e.Image == nil {
				return nil
			}
			j.must(n.client.ReadWait(t.Context(), control.ReadWaitRequest{Job: e.Job, Added: time.Second, Mounting: time.Second}))
			return io.EOF
		})
		time.Sleep(time.Second)
		if p := j.period(); p.Stages != 0 || p.NodeHours != 0 || p.RegistryBytes < j.size || n.agent.Metric("muster_wait_seconds_total") != 0 {
			t.Errorf("%+v", p.Totals)
		}
	})
}

func TestWrappersLookupIsTheRegistrysTime(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		j := newTimedJob(t, true)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		q := control.StageRequest{Job: timedJobName, Image: j.image, Waited: 7 * time.Second}
		_ = j.nodes[0].agent.Lease(ctx, control.Caller{}, q, func(control.LeaseEvent) error { return nil })
		j.lost = q.Waited
		j.expectReports(report.CauseOrigin)
	})
}

func TestOwnCopyEndsBeforeTheDownload(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		j := newTimedJob(t, false)
		q := control.StageRequest{Job: timedJobName, Image: j.image, OwnCopy: j.resolved().Digest}
		j.slowRegistry()
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		_ = j.nodes[0].agent.Lease(ctx, control.Caller{}, q, func(control.LeaseEvent) error { return nil })
		j.expectReports("")
	})
}

func TestFallbackOnTheUsersCopyIsNoFailure(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		j := newTimedJob(t, true)
		q := control.StageRequest{Job: timedJobName, Image: j.image, OwnCopy: j.resolved().Digest}
		j.must(j.proxy.Down())
		if j.nodes[0].agent.Lease(t.Context(), control.Caller{}, q, func(control.LeaseEvent) error { return nil }) == nil {
			t.Fatal("the lease has succeeded")
		}
		if r := j.reportOf(timedJobName); r.Ready != 1 || len(r.Notes) != 1 || j.period().Failed != 0 {
			t.Errorf("%+v", r)
		}
	})
}

func TestReportOutlivesItsNodes(t *testing.T) { inVirtualTime(t, testReportOutlivesItsNodes) }

func testReportOutlivesItsNodes(t *testing.T) {
	j := newTimedJob(t, true)
	j.slowRegistry()
	j.startWhenComplete()
	j.end()
	for _, n := range j.nodes {
		n.stop()
		j.must(os.RemoveAll(filepath.Join(j.dir, n.name)))
	}
	time.Sleep(5 * time.Minute) // gossip is slow to believe that all other nodes have failed
	j.until(func() bool { return len(j.controller.agent.Node().Members()) == 1 })
	j.expectReports(report.CauseOrigin)

	// The controller restarts, and a new instance takes the name of a node.
	j.controller.stop()
	j.controller = j.swarm(2, j.configure)[0]
	time.Sleep(2 * time.Minute)
	j.until(func() bool { return len(j.controller.agent.Node().Members()) == 2 })
	j.expectReports(report.CauseOrigin)
}
