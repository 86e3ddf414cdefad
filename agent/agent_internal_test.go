package agent

import (
	"errors"
	"runtime"
	"strconv"
	"sync"
	"testing"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/await"
	"github.com/muster-hpc/muster/agent/internal/swarm/progress"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// Orders that have failed make room for as many others, also while they take long to end.
func TestMakeRoom(t *testing.T) {
	st, err := store.Open(t.TempDir(), store.Options{Quota: 1 << 30})
	if err != nil {
		t.Fatal(err)
	}
	defer st.Close()
	a, err := New(Options{
		Name: "n0", Store: st, Network: peer.NewMemory().Host("n0"),
		Repository: func(string, map[string]string) (origin.Repository, error) { return nil, origin.ErrUnreachable },
	})
	if err != nil {
		t.Fatal(err)
	}
	defer a.close()
	a.mu.Lock()
	defer a.mu.Unlock()
	const failed, user = 3, 1000
	for i := range maxPerUser {
		j := a.newJob(strconv.Itoa(i), resolve.Request{Job: strconv.Itoa(i), UID: user})
		close(j.finished)
		if i < failed {
			j.progress.Fail(origin.ErrUnreachable, control.CodeOther)
			j.ending.Lock()
			defer j.ending.Unlock()
		}
		a.jobs[j.id] = j
	}
	n := 0
	for n < maxPerUser && a.makeRoom(user, nil) == nil {
		n++
	}
	if n != failed {
		t.Errorf("%d orders are let in for %d that have failed", n, failed)
	}
}

// gRPC does not wait for its handlers, and peers are answered until the jobs have stopped.
func TestRequestsDuringShutdown(t *testing.T) {
	st, err := store.Open(t.TempDir(), store.Options{Quota: 1 << 30})
	if err != nil {
		t.Fatal(err)
	}
	defer st.Close()
	for range 50 {
		a, err := New(Options{
			Name: "n0", Store: st, Network: peer.NewMemory().Host("n0"),
			Repository: func(string, map[string]string) (origin.Repository, error) { return nil, origin.ErrNotFound },
		})
		if err != nil {
			t.Fatal(err)
		}
		var handler sync.WaitGroup
		handler.Go(func() {
			_, _ = a.begin(resolve.Request{Job: "late", Image: "registry.invalid/image", Hosts: []peer.Host{a.node.Self()}, NoMount: true})
			_ = a.Tasks(t.Context(), control.Caller{}, control.TasksRequest{Job: "late"})
		})
		runtime.Gosched()
		a.close()
		handler.Wait()
		for _, j := range a.allJobs() {
			if !await.Closed(j.finished) {
				t.Fatal("a job runs after the agent has stopped")
			}
		}
	}
}

// A host of a job has taken its id for an order of its own.
func TestSameID(t *testing.T) {
	real := resolve.Request{Job: "1", Image: "a@" + string(ztoc.DigestOf(nil)), Hosts: []peer.Host{{Name: "here"}, {Name: "there"}}}
	evil := real
	evil.Image = "b"
	a := &swarm{o: Options{Name: "here"}.withDefaults(), jobs: map[string]*job{}}
	j := &job{a: a, id: real.ID(), ctx: t.Context(), startedBy: "there", req: evil, progress: new(progress.Tracker), claimed: make(chan struct{})}
	close(j.claimed)
	a.jobs[j.id] = j
	if _, err := a.beginFor("there", real); !errors.Is(err, peer.ErrDenied) {
		t.Errorf("another image is taken for this one: %v", err)
	}
}

// A job was withdrawn while its plan was being made.
func TestWithdrawn(t *testing.T) {
	st, err := store.Open(t.TempDir(), store.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer st.Close()
	a, err := New(Options{
		Name: "here", Store: st, Network: peer.NewMemory().Host("here"),
		Repository: func(string, map[string]string) (origin.Repository, error) { return nil, origin.ErrUnreachable },
	})
	if err != nil {
		t.Fatal(err)
	}
	defer a.close()
	about := []byte("what the resolver has found out")
	d := ztoc.DigestOf(about)
	o := resolve.Request{Job: "1", Image: "registry.example/a:1", Hosts: []peer.Host{{Name: "here", Addr: "here:1"}}}
	spec := &planner.JobSpec{
		Planner: planner.Version, Job: o.ID(), Image: "registry.example/a@" + string(d), Manifest: d,
		Hosts: []planner.Host{{Name: "here", Addr: "here:1"}},
		Blobs: []planner.Blob{{BlobRef: ztoc.BlobRef{Digest: d, Size: int64(len(about))}, Kind: planner.Meta}},
	}
	encoded, err := spec.Encode()
	if err != nil {
		t.Fatal(err)
	}
	j := a.newJob(o.ID(), o)
	a.jobs[j.id] = j
	if !a.drop(j) {
		t.Fatal("it is not withdrawn")
	}
	plan, err := a.resolver.NewPlan(j.id, encoded)
	if err != nil {
		t.Fatal(err)
	}
	if err := j.use(plan, map[ztoc.Digest][]byte{d: about}); err != nil {
		t.Fatal(err)
	}
	defer close(j.finished)
	if a.transfers.Await(t.Context(), plan.ID) != nil {
		t.Error("its plan is still followed")
	}
}
