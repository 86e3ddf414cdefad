package swarm

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/nodetest"
)

func TestStagesOfFinishedJobsLevelOffOnADiskWithRoom(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	n := s.nodes[0]
	n.o.JobRuns = func(_ context.Context, _ string, _ uint32, names []string) bool { return names[0] == "slurm-0" }
	const jobs = 50
	for i := range jobs {
		s.request.Job, s.request.Within, s.request.Hosts = fmt.Sprint("run", i), fmt.Sprint("slurm-", i), nil
		s.stage(t, user)
	}
	for began := time.Now(); len(n.Jobs()) > 33 && time.Since(began) < time.Minute; {
		time.Sleep(10 * time.Millisecond)
	}
	isKept := func(i int) bool { return len(n.JobsOf(fmt.Sprint("run", i), int64(user.UID))) > 0 }
	if len(n.Jobs()) > 33 || !isKept(0) || isKept(1) || !isKept(jobs-1) {
		t.Errorf("%d stages are left; the running job's: %v, the oldest other: %v, the newest: %v", len(n.Jobs()), isKept(0), isKept(1), isKept(jobs-1))
	}
}

func TestUnstageLeavesAStageToAnotherRunningJob(t *testing.T) {
	for name, c := range map[string]struct {
		unstaging []string
		othersRun bool
		stays     bool
	}{
		"another job runs":          {[]string{"slurm-1"}, true, true},
		"it has ended":              {[]string{"slurm-1"}, false, false},
		"it has unstaged too":       {[]string{"slurm-2", "slurm-1"}, true, false},
		"from outside jobs":         {[]string{""}, true, false},
		"twice from one job":        {[]string{"slurm-1", "slurm-1"}, true, true},
		"from a job that cleans up": {[]string{"slurm-3"}, false, false},
	} {
		s := newSite(t)
		n := s.nodes[0]
		n.o.JobRuns = func(context.Context, string, uint32, []string) bool { return c.othersRun }
		for _, within := range []string{"slurm-1", "slurm-2"} {
			s.request.Job, s.request.Within, s.request.Hosts = "shared", within, nil
			s.stage(t, user)
		}
		for _, within := range c.unstaging {
			_, err := n.Unstage(t.Context(), user, control.UnstageRequest{Job: "shared", Within: within})
			nodetest.Check(t, err)
		}
		if stays := len(n.Jobs()) > 0; stays != c.stays {
			t.Errorf("%s: the stage has stayed: %v", name, stays)
		}
	}
}

func TestEpilogOutweighsASchedulerThatDoesNotRespond(t *testing.T) {
	s := newSite(t)
	n := s.nodes[0]
	n.o.JobRuns = func(context.Context, string, uint32, []string) bool { return true }
	s.request.Job, s.request.Within, s.request.Hosts = "", "slurm-1", nil
	s.stage(t, user)
	j := n.Jobs()[0]
	before := j.isBetweenSteps()
	n.markReleased("slurm-1")
	if after := j.isBetweenSteps(); !before || after {
		t.Errorf("the job counts as running: %v before its epilog, and %v after it", before, after)
	}
}

func TestRestartedAgentKnowsWhichJobsShareAStage(t *testing.T) {
	s := newSite(t)
	n := s.nodes[0]
	n.o.JobRuns = func(context.Context, string, uint32, []string) bool { return true }
	for _, within := range []string{"slurm-1", "slurm-2"} {
		s.request.Job, s.request.Within, s.request.Hosts = "shared", within, nil
		s.stage(t, user)
	}
	old := n.Jobs()[0]
	checkpoint := old.Checkpoint()
	nodetest.Check(t, n.End(old))
	n.Restore(old.ID, old.Request(), checkpoint, func(*Job) {})
	for i, within := range []string{"slurm-2", "slurm-1"} {
		_, err := n.Unstage(t.Context(), user, control.UnstageRequest{Job: "shared", Within: within})
		nodetest.Check(t, err)
		if got, want := len(n.Jobs()), 1-i; got != want {
			t.Fatalf("%d stages are left after %s, want %d", got, within, want)
		}
	}
}

func TestUnstageSparesANodeThatAnotherJobUses(t *testing.T) {
	for _, isShared := range []bool{false, true} {
		s := newSite(t)
		a, b := s.nodes[0], s.nodes[1]
		s.request.Within = "slurm-1"
		s.stage(t, user)
		if isShared {
			b.Tasks.Set("slurm-2", true)
			s.request.Within, s.request.Hosts = "slurm-2", nil
			nodetest.Check(t, b.Stage(t.Context(), user, s.request, func(control.StageEvent) error { return nil }))
		}
		r, err := a.Unstage(t.Context(), user, control.UnstageRequest{Job: s.request.Job, Within: "slurm-1"})
		nodetest.Check(t, err)
		if stays := len(b.Jobs()) > 0; stays != isShared || r.Hosts[1].Kept != isShared || len(a.Jobs()) > 0 {
			t.Errorf("shared: %v; the stage has stayed on the other node: %v; %+v", isShared, stays, r)
		}
	}
}

func TestLastUnstageEndsASharedStageOnAllNodes(t *testing.T) {
	for last := range 2 {
		s := newSite(t)
		for _, within := range []string{"slurm-1", "slurm-2"} {
			s.nodes[0].Tasks.Set(within, true)
			s.nodes[1].Tasks.Set(within, true)
			s.request.Within = within
			s.stage(t, user)
		}
		_, err := s.nodes[0].Unstage(t.Context(), user, control.UnstageRequest{Job: s.request.Job, Within: "slurm-1"})
		nodetest.Check(t, err)
		s.expectJobs(t, 1)
		_, err = s.nodes[last].Unstage(t.Context(), user, control.UnstageRequest{Job: s.request.Job, Within: "slurm-2"})
		nodetest.Check(t, err)
		s.expectJobs(t, 0)
	}
}
