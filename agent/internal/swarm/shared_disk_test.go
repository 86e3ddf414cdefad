package swarm

import (
	"context"
	"sync/atomic"
	"testing"
	"time"
)

type oversizedCache struct{}

func (oversizedCache) Excess() int64      { return 1 }
func (oversizedCache) LeaveRoomForUsers() {}

func TestStageLeavesASharedDiskWhenItsJobEnds(t *testing.T) {
	t.Parallel()
	var hasEnded atomic.Bool
	s := newSite(t)
	n := s.nodes[0]
	n.disk.cache = oversizedCache{}
	n.o.JobRuns = func(context.Context, string, uint32, []string) bool { return !hasEnded.Load() }
	s.request.Job, s.request.Within, s.request.Hosts = "", "slurm-1", nil
	s.stage(t, user)
	time.AfterFunc(time.Second, func() { hasEnded.Store(true) })
	j := n.Jobs()[0]
	select {
	case <-j.ctx.Done():
	case <-time.After(4 * jobEndPoll):
		t.Fatal("the stage has outlived its job")
	}
	if !hasEnded.Load() {
		t.Error("the running job has lost its stage")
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
