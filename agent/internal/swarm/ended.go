package swarm

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/internal/memo"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/peer"
)

// recentEnds remembers for endedTTL which jobs have ended on this node.
//
// A job's epilogs run at different times. A node that still has the job keeps requesting the plan and the data from the other nodes,
// which would start the job there again. So a node refuses requests for an ended job, until a local request or an announcement shows
// that the job has been requeued.
type recentEnds struct{ marks memo.Map[endMark, bool] }

type endMark struct {
	job string // the job's name or ID; see the constants below
	how ending
}

// An ending is a way in which a job ends.
type ending int

const (
	endCancelled ending = iota // the scheduler has reported the end of the job with this name
	endReleased                // the epilog of the job with this name has run on this node
	endUnstaged                // the job with this ID was unstaged on all its nodes
	endAbandoned               // the job with this ID was not owned here, and no peer owns it any more
)

func (e *recentEnds) add(job string, how ending)      { e.marks.Put(endMark{job, how}, true, endedTTL) }
func (e *recentEnds) remove(job string, how ending)   { e.marks.Put(endMark{job, how}, false, 0) }
func (e *recentEnds) has(job string, how ending) bool { return e.marks.Has(endMark{job, how}) }

// admit refuses a peer's request for a job that has ended, and clears the end marks of a job that is requested again. The caller must
// hold Swarm.mu until it has added the job to the table, so that a concurrent epilog cannot miss the job.
func (e *recentEnds) admit(q resolve.Request, from string) error {
	if q.Announced {
		e.remove(q.Job, endCancelled)
	}
	if from == "" {
		e.remove(q.Job, endReleased)
	}
	e.remove(q.ID(), endAbandoned)
	// Admit local and delegated requests even if the job has ended here. A job that was requeued on other nodes may still use this node as
	// an outside seed.
	if from == "" || q.Delegation != "" {
		return nil
	}
	return e.checkNotEnded(q.ID())
}

// checkNotEnded returns an error if the given job has ended on this node, so that peers may not start it again.
func (e *recentEnds) checkNotEnded(id string) error {
	if e.has(id, endAbandoned) || e.has(nameInID(id), endReleased) || e.has(nameInID(id), endCancelled) {
		return fmt.Errorf("%w: job %s has ended on this node", peer.ErrNotHere, nameInID(id))
	}
	return nil
}

// awaitRequeue delays a peer's request for a job that has been released here, until the job is requested on this node too or
// the timeout expires. The nodes of a requeued job start at slightly different times. If the first node were refused, it
// would resolve the image by itself, and might get another version than the rest.
func (e *recentEnds) awaitRequeue(ctx context.Context, name string, timeout time.Duration) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	for e.has(name, endReleased) && ctx.Err() == nil {
		_ = await.Sleep(ctx, stateEvery)
	}
}

// markReleased records that the epilog of the named job is running on this node.
func (sw *Swarm) markReleased(name string) {
	sw.ends.add(name, endReleased)
	for _, j := range sw.namelessJobs(name) {
		sw.drop(j)
	}
}

// namelessJobs lists the jobs that match the given name or ID and are known only from a peer's plan. JobsOf does not find these jobs,
// because a plan includes the job's ID but not its name or its user.
func (sw *Swarm) namelessJobs(name string) []*Job {
	return slices.DeleteFunc(sw.Jobs(), func(j *Job) bool {
		return j.Request().Job != "" || j.ID != name && nameInID(j.ID) != name
	})
}

// nameInID returns the name of a job, given its ID of the form NAME/HASH.
func nameInID(id string) string { return id[:max(strings.LastIndex(id, "/"), 0)] }
