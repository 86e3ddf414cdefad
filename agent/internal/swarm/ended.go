package swarm

import (
	"fmt"
	"slices"
	"strings"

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
