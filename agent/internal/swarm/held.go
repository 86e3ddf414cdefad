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
// A peer also starts a job on a node, to have the image resolved or downloaded. That node's own request may never come: the job
// may be cancelled first, or run no task there. So a job that is not held mounts nothing, and ends when the peer's job has ended.

// starterPoll is how often a job that is not held checks that the peer which started it still has the job.
const starterPoll = 2 * time.Second

// holds reports whether a request makes its job held. The from parameter names the peer that sent it, and is empty for a local one.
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

// followStarter ends a job when the peer that started it no longer has it, or has been unreachable for endedTTL. It returns
// earlier if the job is held or announced, or ends for another reason.
func (sw *Swarm) followStarter(j *Job) {
	for lastSeen := time.Now(); await.Sleep(j.ctx, starterPoll) == nil; {
		starter, ok := sw.starterOf(j)
		if !ok {
			return
		}
		id := j.ID
		if p := j.Plan(); p != nil {
			id = resolve.JobOn(p.Spec, starter.Name)
		}
		_, err := cluster.Ask(j.ctx, sw.Node, starter, stateRPC, stateRequest{ID: id, Version: -1})
		if err == nil {
			lastSeen = time.Now()
		} else if errors.Is(err, peer.ErrNotHere) || time.Since(lastSeen) > endedTTL {
			sw.abandon(j)
			return
		}
	}
}

// starterOf returns the peer for whose sake alone this node has a job.
func (sw *Swarm) starterOf(j *Job) (_ peer.Host, ok bool) {
	sw.mu.Lock()
	defer sw.mu.Unlock()
	hosts := j.Request().Hosts
	if p := j.Plan(); p != nil { // it has all addresses, and the seeds outside the job
		hosts = resolve.RequestOf(p.Spec).Hosts
	}
	i := slices.IndexFunc(hosts, func(h peer.Host) bool { return h.Name == j.startedBy })
	if i < 0 || j.Held() {
		return peer.Host{}, false
	}
	return hosts[i], true
}

// abandon is drop, but also keeps peers from starting the job again. Two nodes could otherwise keep each other's job alive.
func (sw *Swarm) abandon(j *Job) {
	sw.mu.Lock()
	defer sw.mu.Unlock()
	if j.startedBy != "" && sw.discardUnlessHeld(j) {
		sw.ends.add(j.ID, endAbandoned)
	}
}

// drop ends a job unless it is held. Such a job has no mount.
func (sw *Swarm) drop(j *Job) (dropped bool) {
	sw.mu.Lock()
	defer sw.mu.Unlock()
	return sw.discardUnlessHeld(j)
}

// discardUnlessHeld is drop for a caller that holds sw.mu.
func (sw *Swarm) discardUnlessHeld(j *Job) bool {
	if j.Held() || sw.jobs[j.ID] != j {
		return false
	}
	sw.discard(j)
	return true
}
