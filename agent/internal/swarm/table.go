package swarm

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/peer"
)

// maxPerUser limits one user's images on a node. Each takes processes and memory outside that user's cgroup.
const maxPerUser = 256

// Job returns the job with an ID, or nil.
func (sw *Swarm) Job(id string) *Job {
	sw.mu.Lock()
	defer sw.mu.Unlock()
	return sw.jobs[id]
}

// Jobs lists all jobs.
func (sw *Swarm) Jobs() []*Job {
	sw.mu.Lock()
	defer sw.mu.Unlock()
	return slices.Collect(maps.Values(sw.jobs))
}

// JobsOf lists the jobs with a name or ID that belong to a user (-1: any).
func (sw *Swarm) JobsOf(name string, uid int64) []*Job {
	return slices.DeleteFunc(sw.Jobs(), func(j *Job) bool {
		q := j.Request()
		return !j.traits().ofThisNode || q.Job != name && j.ID != name || uid >= 0 && int64(q.UID) != uid
	})
}

// Begin starts or joins the job of a request from a local user or the scheduler.
//
// IDs can be guessed, so a peer may have started a job under this one with an image of its choice. If that peer is not
// a node of the request, or asked for something else, its job is ended first.
func (sw *Swarm) Begin(q resolve.Request) (*Job, error) {
	if err := sw.clearStale(q.ID()); err != nil {
		return nil, err
	}
	sw.reclaimSlot(q)
	for {
		sw.mu.Lock()
		j := sw.jobs[q.ID()]
		if j == nil || j.startedBy == "" || q.Has(j.startedBy) && !j.collides(q) {
			defer sw.mu.Unlock()
			return sw.enter(q, "")
		}
		by := j.startedBy
		sw.mu.Unlock()
		sw.Log.Audit("impostor", "job", j.ID, "image", q.Image, "host", by)
		if err := sw.End(j); err != nil {
			return nil, fmt.Errorf("cannot end job %s, which the outside node %s started on %s: %w", j.ID, by, sw.o.Name, err)
		}
	}
}

// beginFor is Begin for a peer's request. Both that peer and whoever started the job here must be nodes of the job;
// otherwise one node could make all others run anything in any user's name.
func (sw *Swarm) beginFor(from string, q resolve.Request) (*Job, error) {
	if err := sw.checkPeerRequest(from, q); err != nil {
		return nil, err
	}
	if err := sw.clearStale(q.ID()); err != nil {
		return nil, err
	}
	sw.mu.Lock()
	defer sw.mu.Unlock()
	if j := sw.jobs[q.ID()]; j != nil && (!j.admits(from, q) || j.collides(q)) {
		return nil, j.deny(from)
	}
	return sw.enter(q, from)
}

func (sw *Swarm) checkPeerRequest(from string, q resolve.Request) error {
	if !q.Has(from) || !q.Has(sw.o.Name) {
		return fmt.Errorf("%w: not a job of %s and %s", peer.ErrDenied, from, sw.o.Name)
	}
	if err := sw.o.Images(q.Image); err != nil {
		return fmt.Errorf("%w: %w", peer.ErrDenied, err)
	}
	if q.Delegation != "" {
		return sw.Resolver.CheckDelegation(q)
	}
	return nil
}

// clearStale keeps a new request from seeing an outdated result. It lets a failed job finish, and removes one that was
// cancelled or whose consumer has lost the image.
func (sw *Swarm) clearStale(id string) error {
	j := sw.Job(id)
	if j == nil {
		return nil
	}
	if j.failed() {
		ctx, cancel := context.WithTimeout(sw.ctx, sw.o.Ask)
		defer cancel()
		_ = await.Chan(ctx, j.finished)
	}
	cause := context.Cause(j.ctx)
	if errors.Is(cause, errStopped) || cause == nil && !j.Consumer.Lost() {
		return nil
	}
	sw.Log.Warn("ending a job that was cancelled or has lost its mount", "job", id)
	if err := sw.End(j); err != nil {
		return fmt.Errorf("cannot end the stale job %s on node %s: %w", id, sw.o.Name, err)
	}
	return nil
}

// admits reports whether a peer that sends q may act on the job with that ID. The caller holds sw.mu.
func (j *Job) admits(from string, q resolve.Request) bool {
	return j.Request().Has(from) && (j.startedBy == "" || q.Has(j.startedBy))
}

// collides reports whether q is a different request with the same ID.
func (j *Job) collides(q resolve.Request) bool {
	return j.Claimed() && j.Request().Identity() != q.Identity()
}

func (j *Job) deny(from string) error {
	return fmt.Errorf("%w: job %s exists with other nodes or another image than %s requested: "+
		"'muster unstage' it, or use another name", peer.ErrDenied, j.ID, from)
}

// enter joins, retries or starts the job of a request from a peer or, with no name, from here. The caller holds sw.mu.
func (sw *Swarm) enter(q resolve.Request, from string) (*Job, error) {
	if err := sw.ends.admit(q, from); err != nil {
		return nil, err
	}
	old := sw.jobs[q.ID()]
	if old != nil {
		old.noteAsker(from)
		if from == "" {
			old.startedBy = ""
		}
	}
	facts := old.facts()
	switch admit(facts, q, from) {
	case admitObserve:
		return old, nil
	case admitLater:
		return nil, control.Errorf(control.CodeOther, "job %s is still being staged with --no-mount; wait for that, or give another --job", q.Job)
	case admitMerge:
		isAnotherJob := q.Within != "" && !slices.Contains(old.request.askingJobs(), q.Within)
		old.request.merge(q, old.Progress)
		old.request.own(ownerOf(q, from), q)
		hasLeftStep := facts.owner == ownedByStep && old.request.getOwner() != ownedByStep
		if hasLeftStep || isAnotherJob {
			sw.saveOwners(old)
		}
		old.RenewSecret(q)
		return old, nil
	}
	if sw.draining.Load() || sw.ctx.Err() != nil {
		return nil, control.Errorf(control.CodeNoAgent, "%v; try again in a moment", errStopped)
	}
	if traitsOf(q, sw.Owner).ofThisNode {
		if err := sw.enforceUserLimit(q.UID, old); err != nil {
			return nil, err
		}
	}
	j := sw.newJob(q.ID(), q)
	if !q.Announced {
		close(j.request.claimed)
		j.request.own(ownerOf(q, from), q)
		j.request.own(facts.owner, q)
	}
	if old != nil {
		j.request.addAskingJobs(old.request.askingJobs())
		if old.inUse() && old.Session != nil {
			j.resume(old.Checkpoint())
			j.Consumer.Inherit(old.Consumer)
			j.request.setSecret(old.Request().Secret)
			j.RenewSecret(q)
		} else if facts.onlyFetches && !q.NoMount && !hasDefaultName(q) && old.hasPlanFor(q) { // a named job keeps its version
			j.resume(old.Checkpoint())
		}
		sw.discard(old)
	}
	sw.start(j, from)
	if sw.ends.has(q.Job, endCancelled) {
		j.cancel(errOver)
	}
	return j, nil
}

// hasPlanFor reports whether the job has a working plan for the nodes of q.
func (j *Job) hasPlanFor(q resolve.Request) bool {
	return !j.failed() && j.Plan() != nil && slices.Equal(j.Request().Names(), q.Names())
}

// saveOwners updates a job's record. One without a plan has none yet, or updates it on delivery. The caller holds sw.mu.
func (sw *Swarm) saveOwners(j *Job) {
	if j.Session != nil {
		sw.Go(j.Consumer.OwnerChanged) // a stalled disk must not block sw.mu
	}
}

// enforceUserLimit enforces maxPerUser, by ending one of the user's failed jobs if possible. The caller holds sw.mu.
func (sw *Swarm) enforceUserLimit(uid uint32, replaced *Job) error {
	n := 0
	var failed *Job
	for _, j := range sw.jobs {
		if j.Request().UID == uid && j != replaced && j.traits().ofThisNode {
			n++
			if j.state() == stateFailed && !errors.Is(context.Cause(j.ctx), errUnstaged) {
				failed = j
			}
		}
	}
	if uid == 0 || n < maxPerUser {
		return nil
	}
	if failed == nil {
		return control.Errorf(control.CodeOther, "uid %d already has %d images on node %s: 'muster unstage' some", uid, n, sw.o.Name)
	}
	failed.cancel(errUnstaged) // it stays listed until it has ended, but makes room only once
	sw.Go(func() { _ = sw.End(failed) })
	return nil
}

// start lists a job and runs it. The caller holds sw.mu.
func (sw *Swarm) start(j *Job, from string) {
	sw.jobs[j.ID], j.startedBy = j, from
	sw.Go(j.run)
	j.noteAsker(from)
	if !j.Owned() {
		sw.Go(func() { sw.watchOwners(j) })
	}
	if j.traits().Delegated {
		sw.Go(func() { sw.endWhenReleased(j) })
	} else {
		sw.Go(j.seeds.hold)
	}
}

// forget unlists a job. The caller holds sw.mu.
func (sw *Swarm) forget(j *Job) {
	if sw.jobs[j.ID] == j {
		delete(sw.jobs, j.ID)
	}
	j.Consumer.Forget()
	if j.Session != nil {
		j.Session.Unregister()
	}
}

// discard ends a job without releasing its image. The caller holds sw.mu.
func (sw *Swarm) discard(j *Job) {
	sw.forget(j)
	j.cancel(errUnstaged)
	sw.Go(func() {
		if j.Progress.FromRegistry.Load() > 0 { // it has fetched its share for the other nodes
			j.saveHistory()
		}
		j.release()
	})
}
