package swarm

import (
	"errors"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// Orders that have failed make room for as many others, also while they take long to end.
func TestUserLimit(t *testing.T) {
	sw := newSwarm(t, peer.NewMemory(), "n0", nil)
	sw.mu.Lock()
	defer sw.mu.Unlock()
	const failed, user = 3, 1000
	for i := range maxPerUser {
		j := sw.newJob(strconv.Itoa(i), resolve.Request{Job: strconv.Itoa(i), UID: user})
		close(j.finished)
		if i < failed {
			j.Progress.Fail(origin.ErrUnreachable, control.CodeOther)
			j.ending.Lock()
			defer j.ending.Unlock()
		}
		sw.jobs[j.ID] = j
	}
	n := 0
	for n < maxPerUser && sw.enforceUserLimit(user, nil) == nil {
		n++
	}
	if n != failed {
		t.Errorf("%d orders are let in for %d that have failed", n, failed)
	}
}

// Peers can still withdraw a job between Stop and Close.
func TestJobDroppedAfterStopIsLeftForClose(t *testing.T) {
	sw := newSwarm(t, peer.NewMemory(), "n0", nil)
	j := sw.newJob("job", resolve.Request{Job: "job", Announced: true})
	close(j.finished)
	sw.jobs[j.ID] = j
	sw.Stop()
	sw.drop(j)
	if sw.Job(j.ID) != j {
		t.Error("the job has left the table, so nothing will close its files")
	}
}

// A lease that ends while the agent stops has left the table before it has written its records.
func TestCloseWaitsForAJobThatIsEnding(t *testing.T) {
	sw := newSwarm(t, peer.NewMemory(), "n0", nil)
	j := sw.newJob("job", resolve.Request{Job: "job", Announced: true})
	close(j.finished)
	sw.jobs[j.ID] = j
	releasing := make(chan struct{})
	var isReleased atomic.Bool
	j.release = func() {
		close(releasing)
		time.Sleep(100 * time.Millisecond)
		isReleased.Store(true)
	}
	go func() { _ = sw.End(j) }()
	<-releasing
	sw.Stop()
	sw.Close()
	if !isReleased.Load() {
		t.Error("Close has returned while the job still used the store")
	}
}

// A host of a job has taken its id for an order of its own.
func TestSameID(t *testing.T) {
	real := resolve.Request{Job: "1", Image: "a@" + string(ztoc.DigestOf(nil)), Hosts: []peer.Host{{Name: "here"}, {Name: "there"}}}
	evil := real
	evil.Image = "b"
	sw := newSwarm(t, peer.NewMemory(), "here", nil)
	j := sw.newJob(real.ID(), evil)
	j.startedBy = "there"
	defer close(j.finished)
	close(j.request.claimed)
	sw.jobs[j.ID] = j
	if _, err := sw.beginFor("there", real); !errors.Is(err, peer.ErrDenied) {
		t.Errorf("another image is taken for this one: %v", err)
	}
}

// A job was withdrawn while its plan was being made.
func TestWithdrawn(t *testing.T) {
	sw := newSwarm(t, peer.NewMemory(), "here", nil)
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
	j := sw.newJob(o.ID(), o)
	sw.jobs[j.ID] = j
	if !sw.drop(j) {
		t.Fatal("it is not withdrawn")
	}
	plan, err := sw.Resolver.NewPlan(j.ID, encoded)
	if err != nil {
		t.Fatal(err)
	}
	if err := j.use(plan, map[ztoc.Digest][]byte{d: about}); err != nil {
		t.Fatal(err)
	}
	defer close(j.finished)
	if sw.Transfers.Await(t.Context(), plan.ID) != nil {
		t.Error("its plan is still followed")
	}
}
