package jobswarm

import (
	"fmt"
	"math"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/report"
)

// runJob saves the records of a job's nodes, except for the first few.
func runJob(job string, nodes, silent int) {
	l := launch.Launch{Job: job}
	for i := range nodes {
		l.Nodes = append(l.Nodes, fmt.Sprint("n", i))
	}
	for _, l.Self = range l.Nodes[silent:] {
		saveRecords(l, []control.Record{{
			ID: job + "/stage", Job: job, Hosts: l.Nodes, Began: time.Now(), Asked: control.Mounted,
			State: control.HostState{Host: l.Self, Phase: control.PhaseDone, Ready: control.Mounted, Took: time.Second},
		}})
	}
}

func recordsOf(t *testing.T, job string) (e control.RecordsEvent, err error) {
	err = History{}.Records(t.Context(), control.RecordsRequest{Job: job}, func(got control.RecordsEvent) { e = got })
	return e, err
}

func TestBytesFromTheUsersCachesAreNotTheRegistrys(t *testing.T) {
	t.Setenv("XDG_STATE_HOME", t.TempDir())
	l := launch.Launch{Job: "job", Nodes: []string{"n0"}, Self: "n0"}
	r := Recorder{Launch: l, FromCaches: new(atomic.Int64), Records: func(time.Duration) []control.Record {
		return []control.Record{{ID: "job/stage", Job: "job", Hosts: l.Nodes, State: control.HostState{Bytes: control.Sources{Origin: 10}}}}
	}}
	r.FromCaches.Store(4)
	r.Save()
	e, err := recordsOf(t, "job")
	must(t, err)
	if got := e.Stages[0].State.Bytes; got.Origin != 6 || got.Store != 4 {
		t.Errorf("%+v", got)
	}
}

func TestPeriodSaysThatTheHistoryWasPruned(t *testing.T) {
	t.Setenv("XDG_STATE_HOME", t.TempDir())
	since := time.Now().Add(-time.Minute)
	for i, nodes := range []int{keptRecords, 2} {
		isTruncated := i > 0
		runJob(fmt.Sprint("slurm-", i), nodes, 0)
		c := report.NewCollector(since)
		must(t, History{}.Records(t.Context(), control.RecordsRequest{Since: since}, func(e control.RecordsEvent) {
			for _, h := range e.Hosts {
				c.Add(h)
			}
		}))
		if p := c.Period(0); p.Stages == 0 || (len(p.Truncated) > 0) != isTruncated {
			t.Errorf("after job %d: %d stages, and %d nodes with a full history", i, p.Stages, len(p.Truncated))
		}
	}
}

func TestHistoryReportsNodesWithoutRecord(t *testing.T) {
	t.Setenv("XDG_STATE_HOME", filepath.Join(t.TempDir(), "[state]"))
	runJob("../slurm-7", 8, 1)
	runJob("slurm-8", 2, 0)
	e, err := recordsOf(t, "../slurm-7")
	if err != nil || len(e.Stages) != 1 {
		t.Fatalf("%+v, %v", e, err)
	}
	r, err := report.Of(e.Stages[0], e.Hosts, 0)
	if err != nil || r.Nodes != 8 || len(r.Hosts) != 7 || len(r.Silent) != 1 || r.Silent[0].Host != "n0" {
		t.Errorf("%+v, %v", r, err)
	}
	if all, err := recordsOf(t, ""); err != nil || len(all.Stages) != 2 || all.Stages[1].Job != "slurm-8" {
		t.Errorf("%+v, %v", all.Stages, err)
	}
	if _, err := recordsOf(t, "slurm-9"); err == nil {
		t.Error("an unknown job has records")
	}
}

// One node waits 4 s for two others. All are ready a second later, the early one last.
func TestWaitForLateNodesIsReported(t *testing.T) {
	t.Setenv("XDG_STATE_HOME", t.TempDir())
	met, nodes := time.Now(), []string{"early", "late1", "late2"}
	for _, self := range nodes {
		l, took := launch.Launch{Job: "slurm-7", Nodes: nodes, Self: self}, time.Second
		if self == "early" {
			l.Waited.OtherNodes, took = 4*time.Second, 1200*time.Millisecond
		}
		saveRecords(l, []control.Record{{
			ID: "slurm-7/stage", Job: l.Job, Hosts: nodes, Began: met, Asked: control.Mounted,
			State:     control.HostState{Host: self, Phase: control.PhaseDone, Ready: control.Mounted, Took: took},
			StartWait: &control.StartWait{Spans: []control.Phase{{End: took}}},
		}})
	}
	e, err := recordsOf(t, "slurm-7")
	must(t, err)
	r, err := report.Of(e.Stages[0], e.Hosts, 0)
	must(t, err)
	if math.Abs(r.Waiting-(5.2+1.2+1.2)) > 0.01 || len(r.Slow) > 0 {
		t.Errorf("waited %g node-seconds, with the slow nodes %+v", r.Waiting, r.Slow)
	}
	if len(r.Delays) != 1 || r.Delays[0].Kind != "late node" || r.Delays[0].Seconds != 4 {
		t.Errorf("%+v", r.Delays)
	}
}

// All nodes that meet begin together, and wait 5 s.
func TestRendezvousBlamesNoPunctualNode(t *testing.T) {
	for note, want := range map[string]string{"": "unexplained", absenceNotice(2, 4): "in vain"} {
		t.Setenv("XDG_STATE_HOME", t.TempDir())
		met, nodes := time.Now(), []string{"n0", "n1"}
		for _, self := range nodes {
			saveRecords(launch.Launch{Job: "slurm-7", Nodes: nodes, Self: self, Waited: launch.Waited{OtherNodes: 5 * time.Second}}, []control.Record{{
				ID: "slurm-7/stage", Job: "slurm-7", Hosts: nodes, Began: met, Asked: control.Mounted,
				State:     control.HostState{Host: self, Phase: control.PhaseDone, Ready: control.Mounted, Took: time.Second, Fallback: note},
				StartWait: &control.StartWait{Spans: []control.Phase{{End: time.Second}}},
			}})
		}
		e, err := recordsOf(t, "slurm-7")
		must(t, err)
		r, err := report.Of(e.Stages[0], e.Hosts, 0)
		must(t, err)
		if len(r.Delays) != 1 || !strings.Contains(r.Delays[0].Cause, want) {
			t.Errorf("want %q: %+v", want, r.Delays)
		}
	}
}

func TestHistoryDropsOldestJobs(t *testing.T) {
	t.Setenv("XDG_STATE_HOME", t.TempDir())
	root, _ := HistoryDir()
	for i, job := range []string{"old", "middle", "new"} {
		runJob(job, keptRecords*6/10, 0)
		when := time.Now().Add(time.Duration(i-10) * time.Minute)
		if err := os.Chtimes(filepath.Join(root, shortKey(job)), when, when); err != nil {
			t.Fatal(err)
		}
	}
	for job, kept := range map[string]bool{"old": false, "middle": true, "new": true} {
		if _, err := recordsOf(t, job); (err == nil) != kept {
			t.Errorf("%s: %v", job, err)
		}
	}
}
