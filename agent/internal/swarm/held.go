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

// A job is held on a node if somebody will release it there: an epilog, the end of a lease, or 'muster unstage'.
//
// A peer can also start a job on this node, to have the image resolved or downloaded. A local request may never follow: the job may be
// cancelled first, or run no task here. So a job that is not held mounts nothing, and ends once no peer holds it either.

const (
	// holderPoll is how often a node that does not hold a job checks whether a peer still holds it. For a large job, the interval grows to
	// holderPollShare times the number of nodes, which limits the total request rate.
	holderPoll      = 2 * time.Second
	holderPollShare = 10 * time.Millisecond
	// maxAskers bounds Job.askers.
	maxAskers = 64
)

// holds reports whether q causes its job to be held on this node. The from parameter names the peer that sent q, and is empty for a
// local request.
func holds(q resolve.Request, from string) bool {
	return !q.Announced && (from == "" || q.Delegation != "" || !q.Here && !q.Leased)
}

// Held reports whether somebody will release the job on this node.
func (j *Job) Held() bool { return await.Closed(j.request.held) }

// awaitHolder delays mounting until the job is held. The wait has no timeout, because this node may be the job's resolver: nodes
// that start much later must still get the same version of the image.
func (j *Job) awaitHolder(ctx context.Context) error {
	if !j.traits().Mounts {
		return nil
	}
	j.awaitsHolder.Store(true)
	defer j.awaitsHolder.Store(false)
	return await.Chan(ctx, j.request.held)
}

// noteAsker records a peer that may hold the job. The caller holds Swarm.mu.
func (j *Job) noteAsker(name string) {
	if name != "" && name != j.swarm.o.Name && len(j.askers) < maxAskers && !slices.Contains(j.askers, name) {
		j.askers = append(j.askers, name)
	}
}

// dependsOnPeers reports whether this node has the job only because peers have asked for it. An announced job is different: it
// ends when the scheduler withdraws it. The caller holds Swarm.mu.
func (j *Job) dependsOnPeers() bool {
	isAnnounced := !j.Claimed() && (j.startedBy == "" || j.Request().Announced)
	return !j.Held() && !isAnnounced
}

// presumedHolder returns the peer that a job depends on, or "" if it depends on none.
func (sw *Swarm) presumedHolder(j *Job) string {
	sw.mu.Lock()
	defer sw.mu.Unlock()
	if !j.dependsOnPeers() || len(j.askers) == 0 {
		return ""
	}
	return j.askers[0]
}

// watchHolders ends a job when none of the peers that have asked for it holds it. It returns once the job is held on this node.
// A peer that does not answer may be restarting, so it counts as a holder for endedTTL.
func (sw *Swarm) watchHolders(j *Job) {
	every, lastSeen := max(holderPoll, time.Duration(len(j.Request().Hosts))*holderPollShare), time.Now()
	for await.Sleep(j.ctx, every) == nil && !j.Held() {
		if sw.findHolder(j, time.Since(lastSeen) < endedTTL+every) {
			lastSeen = time.Now()
		}
	}
}

// findHolder looks for a peer that holds the job. It returns false only if patient is true and a peer does not answer, which stops the
// search. If no peer holds the job, replaceAsker ends it.
func (sw *Swarm) findHolder(j *Job, patient bool) bool {
	asked := map[string]bool{}
	for name := sw.presumedHolder(j); name != "" && j.ctx.Err() == nil; name = sw.presumedHolder(j) {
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
	if len(j.askers) == 0 && j.dependsOnPeers() && sw.discardUnlessHeld(j) {
		sw.ends.add(j.ID, endAbandoned)
	}
}

// drop ends a job unless it is held. A job that is not held has no mount to remove.
func (sw *Swarm) drop(j *Job) (dropped bool) {
	sw.mu.Lock()
	defer sw.mu.Unlock()
	return sw.discardUnlessHeld(j)
}

// discardUnlessHeld is like drop, but the caller must hold sw.mu.
func (sw *Swarm) discardUnlessHeld(j *Job) bool {
	if j.Held() || sw.jobs[j.ID] != j {
		return false
	}
	// A stopped swarm cannot release a job in the background, so the job stays in the table for Close.
	if sw.ctx.Err() != nil {
		return false
	}
	sw.discard(j)
	return true
}
