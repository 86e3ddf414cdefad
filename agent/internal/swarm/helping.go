package swarm

import (
	"errors"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/internal/await"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// A peer can start a job on this node without requesting the image here: the peer asks this node for the spec, or sends it
// a plan. This node is then only helping. No epilog may ever come for such a job, or the epilog may have come already. So:
//
//   - A helping node mounts nothing until the image is requested on that node.
//   - A helping node ends the job when no other node of the job wants it any more.
//   - A node that has ended a job refuses that job's plan, so that helping nodes cannot keep restarting each other.

const (
	// A helping node checks at this interval whether its job is still wanted. It waits longer in a large job, whose
	// prologs start at different times, and where it asks only a sample of the nodes.
	helpCheck      = 2 * time.Second
	largeHelpCheck = 30 * time.Second
	helpSample     = cluster.TreeAbove

	// helpTimeout is how long a node goes on helping while the nodes that might want the job do not answer.
	helpTimeout = time.Minute
)

// isHelping reports whether this node has the job only for the sake of its peers. An announcement counts as this node's own
// interest until a request claims the job, because the scheduler can withdraw only an unclaimed job. The caller holds sw.mu.
func (j *Job) isHelping() bool {
	announced := !j.Claimed() && (j.startedBy == "" || j.Request().Announced)
	return !announced && !j.Wanted()
}

// isStillWanted reports whether a job that replaces this one counts as requested on this node too. That is not so while the
// job is being unstaged, unless the new job takes over its mount.
func (j *Job) isStillWanted() bool {
	return j.Wanted() && (j.ctx.Err() == nil || j.inUse())
}

// awaitsOwnRequest reports whether a peer has claimed the job, but the image may not be mounted until it is requested here.
func (j *Job) awaitsOwnRequest() bool {
	return j.Claimed() && j.traits().Mounts && !j.Wanted()
}

// endWhenUnwanted ends a job in which this node is helping, once no other node wants it. It returns early if the image is
// requested on this node. The peer named by sponsor is asked first.
func (sw *Swarm) endWhenUnwanted(j *Job, sponsor string) {
	interval := helpCheck
	if len(j.Request().Hosts) > helpSample {
		interval = largeHelpCheck
	}
	for lastWanted := time.Now(); await.Sleep(sw.ctx, interval) == nil; {
		sw.mu.Lock()
		listed, helping := sw.jobs[j.ID] == j, j.isHelping()
		sw.mu.Unlock()
		if !listed || j.Wanted() {
			return
		}
		if !helping {
			lastWanted = time.Now()
			continue
		}
		var certain bool
		sponsor, certain = sw.findSponsor(j, sponsor)
		if sponsor != "" {
			lastWanted = time.Now()
		} else if certain || time.Since(lastWanted) > helpTimeout {
			sw.stopHelping(j)
		}
	}
}

// findSponsor returns the name of another node that wants a job, or "". It asks the previous sponsor first. If it finds no
// sponsor, certain says whether all nodes that it asked have answered.
func (sw *Swarm) findSponsor(j *Job, previous string) (sponsor string, certain bool) {
	others := sw.Node.Others(j.Request().Hosts)
	isPrevious := func(h peer.Host) bool { return h.Name == previous }
	certain = true
	if i := slices.IndexFunc(others, isPrevious); i >= 0 {
		wants, err := sw.wantsJob(others[i], j.ID)
		if wants {
			return previous, true
		}
		others, certain = slices.Delete(others, i, i+1), err == nil
	}
	rand.Shuffle(len(others), func(a, b int) { others[a], others[b] = others[b], others[a] })
	others = others[:min(len(others), helpSample)]
	type answer struct {
		wants bool
		err   error
	}
	answers := cluster.FanOut(others, helpSample, func(h peer.Host) answer {
		wants, err := sw.wantsJob(h, j.ID)
		return answer{wants, err}
	})
	for i, a := range answers {
		if a.wants {
			return others[i].Name, true
		}
		certain = certain && a.err == nil
	}
	return "", certain
}

// wantsJob asks a peer whether it has a job for its own sake.
func (sw *Swarm) wantsJob(h peer.Host, id string) (bool, error) {
	r, err := cluster.Call(sw.ctx, sw.Node, h, stateRPC, stateRequest{ID: id, Version: -1})
	if errors.Is(err, peer.ErrNotHere) {
		return false, nil
	}
	return err == nil && !r.Unwanted, err
}

// stopHelping ends a job, unless it has been requested on this node meanwhile.
func (sw *Swarm) stopHelping(j *Job) {
	sw.mu.Lock()
	defer sw.mu.Unlock()
	if sw.jobs[j.ID] == j && j.isHelping() {
		sw.Log.Info("ending a job that this node ran only for its peers", "job", j.ID)
		sw.refusePlan(j)
		sw.discard(j)
	}
}

// stopHelpingWith ends the jobs of a name that this node knows only from a peer's plan. A plan does not reveal the job's
// name or user, so JobsOf does not find them, but their IDs begin with the name.
func (sw *Swarm) stopHelpingWith(name string) {
	for _, j := range sw.Jobs() {
		hash, ok := strings.CutPrefix(j.ID, name+"/")
		if ok && !strings.Contains(hash, "/") && j.Request().Job == "" {
			sw.stopHelping(j)
		}
	}
}

// refusePlan keeps peers that still follow the plan of an ended job from starting that job here again. A job that runs
// again under the same ID has another plan.
func (sw *Swarm) refusePlan(j *Job) {
	if p := j.Plan(); p != nil {
		sw.endedPlans.Put(ztoc.DigestOf(p.Encoded), true, endedTTL)
	}
}
