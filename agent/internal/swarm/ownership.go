package swarm

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/peer"
)

// A job is owned on a node if somebody will release it there: an epilog, the end of a lease, or 'muster unstage'.
//
// A peer can also start a job on this node, to have the image resolved or downloaded. A local request may never follow: the job may be
// cancelled first, or run no task here. So a job that is not owned mounts nothing, and ends once no peer owns it either.

const (
	// ownerPoll is how often a node that does not own a job checks whether a peer still owns it. For a large job, the interval grows to
	// ownerPollShare times the number of nodes, which limits the total request rate.
	ownerPoll      = 2 * time.Second
	ownerPollShare = 10 * time.Millisecond
	// maxAskers bounds Job.askers.
	maxAskers = 64
)

// Owned reports whether somebody will release the job on this node.
func (j *Job) Owned() bool { return await.Closed(j.request.owned) }

// awaitOwner delays mounting until the job is owned. The wait has no timeout, because this node may be the job's resolver: nodes
// that start much later must still get the same version of the image.
func (j *Job) awaitOwner(ctx context.Context) error {
	if !j.traits().Mounts {
		return nil
	}
	j.awaitsOwner.Store(true)
	defer j.awaitsOwner.Store(false)
	return await.Chan(ctx, j.request.owned)
}

// noteAsker records a peer that may own the job. The caller holds Swarm.mu.
func (j *Job) noteAsker(name string) {
	if name != "" && name != j.swarm.o.Name && len(j.askers) < maxAskers && !slices.Contains(j.askers, name) {
		j.askers = append(j.askers, name)
	}
}

// dependsOnPeers reports whether this node has the job only because peers have asked for it. An announced job is different: it
// ends when the scheduler withdraws it. The caller holds Swarm.mu.
func (j *Job) dependsOnPeers() bool {
	isAnnounced := !j.Claimed() && (j.startedBy == "" || j.Request().Announced)
	return !j.Owned() && !isAnnounced
}

// presumedOwner returns the peer that a job depends on, or "" if it depends on none.
func (sw *Swarm) presumedOwner(j *Job) string {
	sw.mu.Lock()
	defer sw.mu.Unlock()
	if !j.dependsOnPeers() || len(j.askers) == 0 {
		return ""
	}
	return j.askers[0]
}

// watchOwners ends a job when none of the peers that have asked for it owns it. It returns once the job is owned on this node.
// A peer that does not answer may be restarting, so it counts as an owner for endedTTL.
func (sw *Swarm) watchOwners(j *Job) {
	every, lastSeen := max(ownerPoll, time.Duration(len(j.Request().Hosts))*ownerPollShare), time.Now()
	for await.Sleep(j.ctx, every) == nil && !j.Owned() {
		if sw.findOwner(j, time.Since(lastSeen) < endedTTL+every) {
			lastSeen = time.Now()
		}
	}
}

// findOwner looks for a peer that owns the job. It returns false only if patient is true and a peer does not answer, which stops the
// search. If no peer owns the job, replaceAsker ends it.
func (sw *Swarm) findOwner(j *Job, patient bool) bool {
	asked := map[string]bool{}
	for name := sw.presumedOwner(j); name != "" && j.ctx.Err() == nil; name = sw.presumedOwner(j) {
		asked[name] = true
		state, err := sw.stateAt(j, name)
		if err == nil && state.DependsOn == "" {
			return true
		}
		if err != nil && !errors.Is(err, peer.ErrNotHere) && patient {
			return false
		}
		if asked[state.DependsOn] {
			state.DependsOn = ""
		}
		sw.replaceAsker(j, state.DependsOn)
	}
	return true
}

// stateAt asks one of a job's nodes or outside seeds for its state.
func (sw *Swarm) stateAt(j *Job, name string) (stateResponse, error) {
	id, hosts := j.ID, j.Request().Hosts
	// Prefer the plan's node list, because the request does not list the outside seeds.
	if p := j.Plan(); p != nil {
		id, hosts = resolve.JobOn(p.Spec, name), resolve.RequestOf(p.Spec).Hosts
	}
	i := slices.IndexFunc(hosts, func(h peer.Host) bool { return h.Name == name })
	if i < 0 {
		return stateResponse{}, peer.ErrNotHere
	}
	return cluster.Ask(j.ctx, sw.Node, hosts[i], stateRPC, stateRequest{ID: id, Version: -1})
}

// replaceAsker removes the first peer from j.askers, and adds the peer named by next, if any. If no peer is left, the job ends. This
// node then refuses the job's plan for a while, because nodes that are about to end the job may still offer the plan.
func (sw *Swarm) replaceAsker(j *Job, next string) {
	sw.mu.Lock()
	defer sw.mu.Unlock()
	j.askers = j.askers[1:]
	j.noteAsker(next)
	if len(j.askers) == 0 && j.dependsOnPeers() && sw.discardUnlessOwned(j) {
		sw.ends.add(j.ID, endAbandoned)
	}
}

// drop ends a job unless it is owned. A job that is not owned has no mount to remove.
func (sw *Swarm) drop(j *Job) (dropped bool) {
	sw.mu.Lock()
	defer sw.mu.Unlock()
	return sw.discardUnlessOwned(j)
}

// discardUnlessOwned is like drop, but the caller must hold sw.mu.
func (sw *Swarm) discardUnlessOwned(j *Job) bool {
	if j.Owned() || sw.jobs[j.ID] != j {
		return false
	}
	// A stopped swarm cannot release a job in the background, so the job stays in the table for Close.
	if sw.ctx.Err() != nil {
		return false
	}
	sw.discard(j)
	return true
}
