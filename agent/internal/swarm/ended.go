package swarm

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/peer"
)

// A job's epilogs run at different times. A node that still has the job keeps asking the others for its plan and its data, and
// such a request starts the job on a node that does not have it. No second epilog would release it there. So for endedTTL after
// its epilog, a node starts the job only for a local request or an announcement, which show that the job has been requeued.

// markReleased records that the epilog of the named job is running on this node.
func (sw *Swarm) markReleased(name string) {
	sw.released.Put(name, true, endedTTL)
	for _, j := range sw.namelessJobs(name) {
		sw.drop(j)
	}
}

// markRequeued lets peers start the named job on this node again.
func (sw *Swarm) markRequeued(name string) { sw.released.Put(name, false, 0) }

// awaitRequeue delays a peer's request for a job that has been released here, until the job is requested on this node too or
// the timeout expires. The nodes of a requeued job start at slightly different times. If the first node were refused, it
// would resolve the image by itself, and might get another version than the rest.
func (sw *Swarm) awaitRequeue(ctx context.Context, name string, timeout time.Duration) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	for sw.released.Has(name) && ctx.Err() == nil {
		_ = await.Sleep(ctx, stateEvery)
	}
}

// checkNotEnded returns an error if peers may not start the named job on this node. The caller holds sw.mu, so that the job
// is either refused or listed before the epilog looks for it.
func (sw *Swarm) checkNotEnded(name string) error {
	if sw.released.Has(name) || sw.ended.Has(name) {
		return fmt.Errorf("%w: job %s has ended on node %s", peer.ErrNotHere, name, sw.o.Name)
	}
	return nil
}

// namelessJobs lists the jobs with a name or ID that this node knows only from a peer's plan. A plan includes the job's ID, but
// not its name or its user, so JobsOf does not find them.
func (sw *Swarm) namelessJobs(name string) []*Job {
	return slices.DeleteFunc(sw.Jobs(), func(j *Job) bool {
		return j.Request().Job != "" || j.ID != name && nameInID(j.ID) != name
	})
}

// nameInID returns the name of a job, given its ID of the form NAME/HASH.
func nameInID(id string) string { return id[:max(strings.LastIndex(id, "/"), 0)] }
