package agent_test

import (
	"errors"
	"slices"
	"testing"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/tests/registry"
)

// prologRequest asks for a mount on one of three nodes, as a scheduler's prolog does.
func (w *world) prologRequest(job string) control.StageRequest {
	return control.StageRequest{Job: job, Image: w.image, Hosts: hosts(3), UID: -1, Here: true, Ready: control.Complete}
}

// mustRunProlog stages a job on one node, and fails the test unless the image is then complete there.
func (w *world) mustRunProlog(n *node, job string) {
	w.t.Helper()
	r, err := n.client.Stage(w.t.Context(), w.prologRequest(job), nil)
	if err != nil || r.Failed > 0 {
		w.t.Fatalf("%s: %+v, %v", n.name, r, err)
	}
}

// runEpilog releases a job on one node, which need not have it.
func (w *world) runEpilog(n *node, job string) {
	w.t.Helper()
	_, err := n.client.Unstage(w.t.Context(), control.UnstageRequest{Job: job, Here: true})
	if e, ok := errors.AsType[*control.Error](err); err != nil && (!ok || e.Code != control.CodeNotFound) {
		w.t.Fatal(err)
	}
}

func (w *world) awaitNoJobs(nodes []*node) {
	w.t.Helper()
	w.until(func() bool { return !slices.ContainsFunc(nodes, func(n *node) bool { return len(w.jobs(n)) > 0 }) })
}

// The epilogs of two nodes have run before the third node's prolog. Each node is the late one once, so the resolver is
// among those that it asks for help.
func TestLateNodeBringsNoEndedJobBack(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 6<<20)
	nodes := w.swarm(3, nil)
	for _, late := range nodes {
		for _, n := range nodes {
			w.runEpilog(n, "job")
		}
		w.mustRunProlog(late, "job")
		for _, n := range nodes {
			if jobs := w.jobs(n); n != late && len(jobs) > 0 && jobs[0].State.Ready != "" {
				t.Errorf("%s has delivered an image that only %s asked for: %+v", n.name, late.name, jobs)
			}
		}
		w.runEpilog(late, "job")
		w.awaitNoJobs(nodes)
	}
}

func TestHelpingNodeKeepsItsJobForALateProlog(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 6<<20)
	nodes := w.swarm(3, nil)
	w.mustRunProlog(nodes[0], "job")
	w.until(func() bool { // the other nodes have checked twice whether the job is still wanted
		return !slices.ContainsFunc(nodes[1:], func(n *node) bool {
			jobs := w.jobs(n)
			return len(jobs) == 0 || jobs[0].State.Took.Seconds() < 5
		})
	})
	w.proxy.ResetLog()
	w.mustRunProlog(nodes[1], "job")
	w.mustRunProlog(nodes[2], "job")
	if requests := w.proxy.Count(registry.Match{Kind: registry.Manifest}); requests > 0 {
		t.Errorf("the late prologs resolved the image again, with %d requests", requests)
	}
}

// A job is cancelled while it downloads, and only one of its nodes has run a prolog.
func TestCancelledJobLeavesNoReservation(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 6<<20)
	nodes := w.swarm(3, nil)
	room := nodes[0].store.Room()
	w.proxy.SetRate(64 << 10)
	reported := make(chan *control.Report, 1)
	go func() {
		r, _ := nodes[0].client.Stage(t.Context(), w.prologRequest("job"), nil)
		reported <- r
	}()
	w.until(func() bool {
		return !slices.ContainsFunc(nodes, func(n *node) bool {
			jobs := w.jobs(n)
			return len(jobs) == 0 || jobs[0].Plan == ""
		})
	})
	w.runEpilog(nodes[1], "job")
	if jobs := w.jobs(nodes[1]); len(jobs) > 0 {
		t.Errorf("the epilog has left %+v", jobs)
	}
	w.runEpilog(nodes[0], "job") // the third node gets no epilog
	if r := <-reported; r == nil || r.Failed != 1 {
		t.Errorf("the waiting prolog got %+v", r)
	}
	w.awaitNoJobs(nodes)
	for _, n := range nodes {
		w.until(func() bool { return n.store.Room() == room })
	}
}
