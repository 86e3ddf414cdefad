package swarm

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/internal/swarm/nodetest"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/planner"
)

type oversizedCache struct{}

func (oversizedCache) Excess() int64      { return 1 }
func (oversizedCache) LeaveRoomForUsers() {}

type shrunkCache struct {
	oversizedCache
	shrunk chan struct{}
}

func (c shrunkCache) LeaveRoomForUsers() { close(c.shrunk) }

func TestStartingAgentShrinksItsCache(t *testing.T) {
	t.Parallel()
	n, cache := newSite(t).nodes[0], shrunkCache{shrunk: make(chan struct{})}
	n.disk.cache = cache
	n.CheckDiskOnceRestored()
	select {
	case <-cache.shrunk:
	case <-time.After(4 * jobEndPoll):
		t.Error("the cache stays too large until a job ends")
	}
}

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

func TestStageFromOutsideJobsOutlastsAShortDisk(t *testing.T) {
	s := newSite(t)
	n := s.nodes[0]
	n.disk.cache = oversizedCache{}
	s.request.Job, s.request.Hosts = "", nil
	s.stage(t, user)
	j := n.Jobs()[0]
	j.request.mu.Lock()
	j.request.outside = time.Now().Add(-2 * namedGrace)
	j.request.mu.Unlock()
	n.disk.shrink()
	if j.ctx.Err() != nil {
		t.Error("the stage has ended, although no job needs its space")
	}
}

func TestShortageNamesWhoHadTheSpace(t *testing.T) {
	s := newSite(t)
	n := s.nodes[0]
	n.recordRefusal(nil)
	s.request.Hosts = nil
	s.stage(t, user)
	n.Jobs()[0].space.size.Store(1e6)
	const holder = "of uid 47110"
	if text := n.Shortage(); text == "" || strings.Contains(text, holder) {
		t.Errorf("a job that came after the refusal: %q", text)
	}
	n.recordRefusal(nil)
	if text := n.Shortage(); !strings.Contains(text, holder) {
		t.Errorf("a job that had the space: %q", text)
	}
}

func TestQuotaThatOtherFilesLimitIsAShortage(t *testing.T) {
	nodetest.Check(t, os.WriteFile(t.TempDir()+"/other", make([]byte, 32<<20), 0o600))
	st, err := store.Open(t.TempDir(), store.Options{})
	nodetest.Check(t, err)
	defer st.Close()
	if st.FS().Memory {
		t.Skip("the default quota of a cache in memory does not follow the free space")
	}
	n := &Swarm{o: Options{Store: st}}
	var disk unix.Statfs_t
	nodetest.Check(t, unix.Statfs(st.Dir(), &disk))
	size := int64(disk.Blocks-disk.Bfree+disk.Bavail) * disk.Bsize
	check := func(bytes int64) error {
		return n.checkQuota(&Job{request: new(request)}, &resolve.Plan{Size: bytes, Spec: new(planner.JobSpec)})
	}
	if err := check(size); !errors.Is(err, store.ErrNoSpace) || n.Shortage() != "" {
		t.Errorf("an image as large as the disk: %v; status: %q", err, n.Shortage())
	}
	const cause = "other files"
	if err := check(size/2 - 8<<20); !strings.Contains(fmt.Sprint(err), cause) || !strings.Contains(n.Shortage(), cause) {
		t.Errorf("an image that fits without other files: %v; status: %q", err, n.Shortage())
	}
}

func TestShortageNamesTheLargestCachesOfUsers(t *testing.T) {
	t.Chdir(t.TempDir())
	for dir, size := range map[string]int{"muster-1": 10, "muster-2": 2e6, "muster-3": 7e6} {
		nodetest.Check(t, errors.Join(os.Mkdir(dir, 0o700), os.WriteFile(dir+"/blob", make([]byte, size), 0o600)))
	}
	nodetest.Check(t, errors.Join(os.Mkdir("muster-2/pins", 0o700), os.WriteFile("muster-2/pins/key", nil, 0o600)))
	got := largestCaches(measureCaches([]string{"muster-1", "muster-2", "muster-3"}))
	if want := `"muster-3" has 7.0 MB, "muster-2" has 2.0 MB with its owner's pins`; strings.Join(got, ", ") != want {
		t.Errorf("got %v, want %s", got, want)
	}
}
