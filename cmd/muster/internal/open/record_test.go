package open

import (
	"context"
	"math"
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/open/jobswarm"
	"github.com/muster-hpc/muster/internal/cpuload"
	"github.com/muster-hpc/muster/report"
)

// A node of a parallel launch waits in vain for its agent, then for the other tasks, and then for the registry itself.
func TestLastAttemptOfAParallelLaunchCounts(t *testing.T) {
	const image = "127.0.0.1:1/app:1"
	for _, alone := range []time.Duration{0, 15 * time.Second} {
		t.Setenv("HOME", t.TempDir())
		t.Setenv("XDG_STATE_HOME", t.TempDir())
		synctest.Test(t, func(t *testing.T) {
			l := launch.Launch{Job: "slurm-7", Nodes: []string{"n1", "n2"}, Self: "n1"}
			began, s := time.Now(), newSoloRecord(l, image)
			failIn := func(id string, took time.Duration) control.Record {
				r := control.Record{
					ID: id, Job: l.Job, Image: image, UID: int64(os.Geteuid()), Hosts: l.Nodes, Began: time.Now(),
					State: control.HostState{Phase: control.PhaseFailed}, StartWait: &control.StartWait{Spans: []control.Phase{{End: took}}},
				}
				time.Sleep(took)
				s.sharingFailed(origin.ErrUnreachable)
				return r
			}
			stages := []control.Record{failIn("agent", 37*time.Second), failIn("tasks", 33*time.Second)}
			stages[0].Share = &control.WaitShare{Start: 37 * time.Second}
			hosts := []control.HostRecords{{Host: l.Self, Records: stages}}
			s.wentDirect = true
			time.Sleep(alone)
			Opener{}.record(s, l, nil, true, origin.ErrUnreachable)
			want := time.Since(began).Seconds()

			err := jobswarm.History{}.Records(t.Context(), control.RecordsRequest{Job: l.Job}, func(e control.RecordsEvent) {
				stages, hosts = append(stages, e.Stages...), append(hosts, e.Hosts...)
			})
			if isRecorded := err == nil; isRecorded != (alone > 0) {
				t.Errorf("after %v alone, reading the home directory returns %v", alone, err)
			}
			all, err := report.OfJob(stages, hosts, 0)
			if err != nil {
				t.Fatal(err)
			}
			var got float64
			for _, r := range all {
				got += r.Waiting
			}
			if math.Abs(got-want) > 0.01 {
				t.Errorf("the reports have %.2f node-seconds, but the test observed %.2f", got, want)
			}
		})
	}
}

// The user cancels a job after 7 s of a slow download.
func TestCancelledDownloadIsNoFailure(t *testing.T) {
	t.Setenv("HOME", t.TempDir())
	t.Setenv("XDG_STATE_HOME", t.TempDir())
	synctest.Test(t, func(t *testing.T) {
		var o image.Options
		s := newSoloRecord(launch.Launch{Job: "slurm-7", Self: "n1"}, "127.0.0.1:1/app:1")
		s.observe(&o, nil)
		o.OnFetch(fetch.Event{Kind: fetch.Started})
		time.Sleep(7 * time.Second)
		s.record.State.Over = true
		s.failed(context.Canceled)
		s.Checkpoint.Stop()
		var r *report.Report
		err := jobswarm.History{}.Records(t.Context(), control.RecordsRequest{Job: "slurm-7"}, func(e control.RecordsEvent) {
			r, _ = report.Of(e.Stages[0], e.Hosts, 0)
		})
		if err != nil || r.Waiting != 7 || len(r.Delays) != 1 || !strings.Contains(r.Delays[0].Cause, "registry was the bottleneck") {
			t.Errorf("%+v, %v", r, err)
		}
	})
}

// A report may be made at any moment, as after a SIGKILL. The start first waits for other nodes, and then for the registry.
func TestCheckpointFollowsASlowStart(t *testing.T) {
	t.Setenv("HOME", t.TempDir())
	t.Setenv("XDG_STATE_HOME", t.TempDir())
	synctest.Test(t, func(t *testing.T) {
		reported := func() (waiting float64, records int) {
			_ = jobswarm.History{}.Records(t.Context(), control.RecordsRequest{Job: "slurm-7"}, func(e control.RecordsEvent) {
				all, _ := report.OfJob(e.Stages, e.Hosts, 0)
				for _, r := range all {
					waiting += r.Waiting
				}
				records = len(e.Hosts)
			})
			return waiting, records
		}
		var o image.Options
		began, s := time.Now(), newSoloRecord(launch.Launch{Job: "slurm-7", Self: "n1"}, "127.0.0.1:1/app:1")
		watch := func(d time.Duration) {
			for end := time.Now().Add(d); time.Now().Before(end); {
				time.Sleep(700 * time.Millisecond)
				synctest.Wait()
				got, _ := reported()
				want := time.Since(began).Seconds()
				if isTooLow := want >= SlowStart.Seconds() && got < want-max(0.5, want/10); isTooLow || got > want {
					t.Errorf("after %.1f s, the report has %.1f", want, got)
				}
			}
		}
		s.observe(&o, nil)
		s.draft(control.PartRendezvous)
		watch(5 * time.Second)
		s.sharingFailed(jobswarm.ErrNoPeers)
		s.draft("")
		watch(time.Minute)
		s.failed(origin.ErrUnreachable)
		s.Checkpoint.Stop()
		if got, records := reported(); math.Abs(got-time.Since(began).Seconds()) > 0.01 || records != 1 {
			t.Errorf("after %v, %d records have %.1f s", time.Since(began), records, got)
		}
	})
}

// Sharing fails after 20 s, and the job is cancelled just after the node has turned to the registry.
func TestCancelAfterAFallbackKeepsTheWait(t *testing.T) {
	t.Setenv("HOME", t.TempDir())
	t.Setenv("XDG_STATE_HOME", t.TempDir())
	synctest.Test(t, func(t *testing.T) {
		var o image.Options
		l := launch.Launch{Job: "slurm-7", Nodes: []string{"n1", "n2"}, Self: "n1"}
		s := newSoloRecord(l, "127.0.0.1:1/app:1")
		s.observe(&o, nil)
		s.Checkpoint.Follow(l, func() []control.Record { return []control.Record{{ID: "shared", Job: l.Job, Hosts: l.Nodes}} })
		time.Sleep(20 * time.Second)
		s.sharingFailed(jobswarm.ErrNoPeers)
		s.wentDirect, s.record.State.Over = true, true
		s.draft("")
		time.Sleep(100 * time.Millisecond)
		Opener{}.record(s, l, nil, true, context.Canceled)
		s.endCheckpoint(context.Canceled, false)
		var all []*report.Report
		err := jobswarm.History{}.Records(t.Context(), control.RecordsRequest{Job: l.Job}, func(e control.RecordsEvent) {
			all, _ = report.OfJob(e.Stages, e.Hosts, 0)
		})
		if err != nil || len(all) != 1 || math.Abs(all[0].Waiting-20.1) > 0.01 || !strings.Contains(all[0].Hosts[0].Error, "cancelled") {
			t.Errorf("%+v, %v", all, err)
		}
	})
}

// A step is killed after 9 s, and its job waits 5 s in the queue. The next run has the same stage.
func TestRunBeforeARequeueCounts(t *testing.T) {
	t.Setenv("HOME", t.TempDir())
	t.Setenv("XDG_STATE_HOME", t.TempDir())
	run := func(began time.Time, phase string, took time.Duration) {
		r := jobswarm.Recorder{Launch: launch.Launch{Job: "slurm-7", Self: "n1"}, Records: func(time.Duration) []control.Record {
			return []control.Record{{
				ID: "stage", Job: "slurm-7", Hosts: []string{"n1"}, Began: began, State: control.HostState{Host: "n1", Phase: phase, Took: took},
				StartWait: &control.StartWait{Spans: []control.Phase{{End: took}}},
			}}
		}}
		r.Save()
	}
	began := time.Now()
	run(began, control.PhaseWaiting, 9*time.Second)
	run(began.Add(14*time.Second), control.PhaseDone, 6*time.Second)
	var r *report.Report
	err := jobswarm.History{}.Records(t.Context(), control.RecordsRequest{Job: "slurm-7"}, func(e control.RecordsEvent) {
		r, _ = report.Of(e.Stages[0], e.Hosts, 0)
	})
	if err != nil || r.Waiting != 15 || r.EarlierRuns != 9 {
		t.Errorf("%+v, %v", r, err)
	}
}

// A task has looked up its image for 1 s, and is killed after waiting 20 s for another task's conversion.
func TestWaitBeforeOpeningHasAProvisionalRecord(t *testing.T) {
	t.Setenv("HOME", t.TempDir())
	t.Setenv("XDG_STATE_HOME", t.TempDir())
	t.Setenv("SLURM_JOB_ID", "7")
	synctest.Test(t, func(t *testing.T) {
		var r *report.Report
		read := func() error {
			return jobswarm.History{}.Records(t.Context(), control.RecordsRequest{Job: "slurm-7"}, func(e control.RecordsEvent) {
				r, _ = report.Of(e.Stages[0], e.Hosts, 0)
			})
		}
		stop := Opener{}.WatchWait("127.0.0.1:1/app:1", launch.Waited{Lookup: time.Second}, control.PartOtherTask)
		time.Sleep(20 * time.Second)
		synctest.Wait()
		if err := read(); err != nil || r.Waiting < 0.9*21 || r.Waiting > 21 || r.Delays[0].Phase != control.PartOtherTask {
			t.Errorf("%+v, %v", r, err)
		}
		stop()
		if read() == nil {
			t.Error("the record has outlived the wait")
		}
	})
}

// After a lookup of 1 s, opening the cache takes 6 s. The start then fails at once.
func TestSetupCountsAndIsNotBlamedOnTheRegistry(t *testing.T) {
	t.Setenv("HOME", t.TempDir())
	t.Setenv("XDG_STATE_HOME", t.TempDir())
	synctest.Test(t, func(t *testing.T) {
		l := launch.Launch{Job: "slurm-7", Self: "n1", Waited: launch.Waited{Since: time.Now(), Lookup: time.Second}}
		time.Sleep(4 * time.Second)
		s := newSoloRecord(l, "127.0.0.1:1/app:1")
		time.Sleep(3 * time.Second)
		s.endSetup()
		s.failed(origin.ErrNotFound)
		var r *report.Report
		err := jobswarm.History{}.Records(t.Context(), control.RecordsRequest{Job: l.Job}, func(e control.RecordsEvent) {
			r, _ = report.Of(e.Stages[0], e.Hosts, 0)
		})
		if err != nil || r.Waiting != 7 || len(r.Delays) != 1 || r.Delays[0].Kind != report.CauseUnknown || r.Delays[0].Seconds != 6 {
			t.Errorf("%+v, %v", r, err)
		}
	})
}

// reportOfJob returns the report of slurm-7, which has one stage in the home directory.
func reportOfJob(t *testing.T) (r *report.Report) {
	t.Helper()
	err := jobswarm.History{}.Records(t.Context(), control.RecordsRequest{Job: "slurm-7"}, func(e control.RecordsEvent) {
		r, _ = report.Of(e.Stages[0], e.Hosts, 0)
	})
	if r == nil {
		t.Fatal(err)
	}
	return r
}

// A pull has waited 5 minutes for another task, and is killed 1 s into its copy.
func TestKillBetweenTwoWaitsKeepsTheFirst(t *testing.T) {
	t.Setenv("XDG_STATE_HOME", t.TempDir())
	t.Setenv("SLURM_JOB_ID", "7")
	synctest.Test(t, func(t *testing.T) {
		defer Opener{}.WatchWait("127.0.0.1:1/app:1", launch.Waited{OtherTask: 5 * time.Minute}, control.PartCopy)()
		time.Sleep(time.Second)
		synctest.Wait()
		if r := reportOfJob(t); r.Waiting < 300 || r.Waiting > 301 {
			t.Errorf("%+v", r)
		}
	})
}

// The wrapper asks an agent that hangs for 10 s, and then goes on without it.
func TestHungAgentCountsIfTheCallerGoesOn(t *testing.T) {
	t.Setenv("XDG_STATE_HOME", t.TempDir())
	synctest.Test(t, func(t *testing.T) {
		l := launch.Launch{Job: "slurm-7", Self: "n1"}
		s := newSoloRecord(l, "127.0.0.1:1/app:1")
		time.Sleep(10 * time.Second)
		s.sharingFailed(control.ErrNoAgent)
		Opener{StagedOnly: true}.record(s, l, nil, true, control.ErrNoAgent)
		if r := reportOfJob(t); r.Waiting != 10 || r.Delays[0].Kind == report.CauseOrigin {
			t.Errorf("%+v", r)
		}
	})
}

// The process uses more CPU time than has passed on the virtual clock. Reports then do not blame the disk for slow writes.
func TestBusyCoresAreRecordedWithoutAnAgent(t *testing.T) {
	cache, err := store.Open(t.TempDir(), store.Options{AllowNetwork: true, Quota: 1 << 20})
	if err != nil {
		t.Fatal(err)
	}
	defer cache.Close()
	synctest.Test(t, func(t *testing.T) {
		var w ownWork
		w.begin(cache)
		time.Sleep(time.Nanosecond)
		for cpuload.Now().Since(w.cpu).Own == 0 {
		}
		w.addReadWait(time.Second)
		if start, reads := w.ofStart(SlowStart, 0), w.ofReads(); start.Busy != 1 || reads.Busy != 1 {
			t.Errorf("%+v, %+v", start, reads)
		}
	})
}
