package agent

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/await"
	"github.com/muster-hpc/muster/agent/internal/daemon/mounts"
	"github.com/muster-hpc/muster/agent/internal/swarm/progress"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/peer"
)

// maxPerUser limits one user's images on a node. Each takes processes and memory outside that user's cgroup.
const maxPerUser = 256

func (a *swarm) job(id string) *job {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.jobs[id]
}

func (a *swarm) allJobs() []*job {
	a.mu.Lock()
	defer a.mu.Unlock()
	return slices.Collect(maps.Values(a.jobs))
}

// jobsOf lists the jobs with a name or ID that belong to a user (-1: any).
func (a *swarm) jobsOf(name string, uid int64) []*job {
	return slices.DeleteFunc(a.allJobs(), func(j *job) bool {
		q := j.request()
		return j.isDelegated() || q.Job != name && j.id != name || uid >= 0 && int64(q.UID) != uid
	})
}

func (a *swarm) summaries() (list []control.Record) {
	for _, j := range a.allJobs() {
		if !j.restored && !j.isDelegated() {
			list = append(list, j.summary())
		}
	}
	return list
}

// begin starts or joins the job of a request from a local user or the scheduler.
//
// IDs can be guessed, so a peer may have started a job under this one with an image of its choice. If that peer is not
// a node of the request, or asked for something else, its job is ended first.
func (a *swarm) begin(q resolve.Request) (*job, error) {
	if err := a.clearStale(q.ID()); err != nil {
		return nil, err
	}
	for {
		a.mu.Lock()
		j := a.jobs[q.ID()]
		if j == nil || j.startedBy == "" || q.Has(j.startedBy) && !j.collides(q) {
			defer a.mu.Unlock()
			return a.enter(q, "")
		}
		by := j.startedBy
		a.mu.Unlock()
		a.log.Audit("impostor", "job", j.id, "image", q.Image, "host", by)
		if err := a.end(j); err != nil {
			return nil, fmt.Errorf("cannot end job %s, which the outside node %s started on %s: %w", j.id, by, a.o.Name, err)
		}
	}
}

// beginFor is begin for a peer's request. Both that peer and whoever started the job here must be nodes of the job;
// otherwise one node could make all others run anything in any user's name.
func (a *swarm) beginFor(from string, q resolve.Request) (*job, error) {
	if err := a.checkPeerRequest(from, q); err != nil {
		return nil, err
	}
	if err := a.clearStale(q.ID()); err != nil {
		return nil, err
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if j := a.jobs[q.ID()]; j != nil && (!j.admits(from, q) || j.collides(q)) {
		return nil, j.deny(from)
	}
	j, err := a.enter(q, from)
	if err == nil && q.Leased {
		a.work.Go(j.expireUnlessLeased)
	}
	return j, err
}

func (a *swarm) checkPeerRequest(from string, q resolve.Request) error {
	if !q.Has(from) || !q.Has(a.o.Name) {
		return fmt.Errorf("%w: not a job of %s and %s", peer.ErrDenied, from, a.o.Name)
	}
	if err := a.o.Images(q.Image); err != nil {
		return fmt.Errorf("%w: %w", peer.ErrDenied, err)
	}
	if q.Delegation != "" {
		return a.resolver.CheckDelegation(q)
	}
	return nil
}

// clearStale keeps a new request from seeing an outdated result. It lets a failed job finish, and removes one that was
// cancelled or has lost its mount.
func (a *swarm) clearStale(id string) error {
	j := a.job(id)
	if j == nil {
		return nil
	}
	if j.failed() {
		ctx, cancel := context.WithTimeout(a.ctx, a.o.Ask)
		defer cancel()
		_ = await.Chan(ctx, j.finished)
	}
	cause, dir := context.Cause(j.ctx), j.progress.State().Mount
	if errors.Is(cause, errStopped) || cause == nil && (dir == "" || mounts.IsAlive(dir)) {
		return nil
	}
	a.log.Warn("ending a job that was cancelled or has lost its mount", "job", id)
	if err := a.end(j); err != nil {
		return fmt.Errorf("cannot end the stale job %s on node %s: %w", id, a.o.Name, err)
	}
	return nil
}

// admits reports whether a peer that sends q may act on the job with that ID. The caller holds a.mu.
func (j *job) admits(from string, q resolve.Request) bool {
	return j.request().Has(from) && (j.startedBy == "" || q.Has(j.startedBy))
}

// collides reports whether q is a different request with the same ID.
func (j *job) collides(q resolve.Request) bool {
	return await.Closed(j.claimed) && j.request().Identity() != q.Identity()
}

func (j *job) deny(from string) error {
	return fmt.Errorf("%w: job %s exists with other nodes or another image than %s requested: "+
		"'muster unstage' it, or use another name", peer.ErrDenied, j.id, from)
}

// enter joins, retries or starts the job of a request from a peer or, with no name, from here. The caller holds a.mu.
func (a *swarm) enter(q resolve.Request, from string) (*job, error) {
	if q.Announced {
		a.ended.Put(q.Job, false, 0) // it was requeued
	}
	old := a.jobs[q.ID()]
	if old != nil {
		if from == "" {
			old.startedBy = ""
		}
		switch finished, s := await.Closed(old.finished), old.progress.State(); {
		case q.Announced && s.Mount != "", old.isDelegated():
			return old, nil
		case !q.Announced && !await.Closed(old.claimed) && old.resolution.GaveUp(): // retry with the user's credentials
		case s.Phase == control.PhaseFailed && (!finished || q.Try != "" && q.Try == old.request().Try):
			return old, nil
		case s.Phase != control.PhaseFailed && (!finished || progress.Satisfies(old.currentState().Ready, q.Ready)):
			old.adopt(q)
			old.renewSecret(q)
			return old, nil
		}
	}
	if a.draining.Load() || a.ctx.Err() != nil {
		return nil, control.Errorf(control.CodeNoAgent, "%v; try again in a moment", errStopped)
	}
	if q.Delegation == "" { // a delegated job has no processes, and counts on its own nodes
		if err := a.makeRoom(q.UID, old); err != nil {
			return nil, err
		}
	}
	j := a.newJob(q.ID(), q)
	if !q.Announced {
		close(j.claimed)
	}
	if old != nil {
		if old.progress.State().Mount != "" && old.session != nil { // the mount may be in use
			j.resume(old.record())
			j.req.Secret = old.request().Secret
			j.renewSecret(q)
		}
		a.discard(old)
	}
	a.start(j, from)
	if a.ended.Has(q.Job) {
		j.cancel(errOver)
	}
	return j, nil
}

// makeRoom enforces maxPerUser, by ending one of the user's failed jobs if possible. The caller holds a.mu.
func (a *swarm) makeRoom(uid uint32, replaced *job) error {
	n := 0
	var failed *job
	for _, j := range a.jobs {
		if j.request().UID == uid && j != replaced && !j.isDelegated() {
			if n++; !j.evicted && await.Closed(j.finished) && j.failed() {
				failed = j
			}
		}
	}
	if uid == 0 || n < maxPerUser {
		return nil
	}
	if failed == nil {
		return control.Errorf(control.CodeOther, "uid %d already has %d images on node %s: 'muster unstage' some", uid, n, a.o.Name)
	}
	failed.evicted = true // it stays listed until its mount is gone, but makes room only once
	a.work.Go(func() { _ = a.end(failed) })
	return nil
}

// start lists a job and runs it. The caller holds a.mu.
func (a *swarm) start(j *job, from string) {
	a.jobs[j.id], j.startedBy = j, from
	a.work.Go(j.run)
	if j.isDelegated() {
		a.work.Go(j.endWhenReleased)
	} else {
		a.work.Go(j.holdSeeds)
	}
}

// forget unlists a job. The caller holds a.mu.
func (a *swarm) forget(j *job) {
	if a.jobs[j.id] == j {
		delete(a.jobs, j.id)
	}
	j.mount.Forget()
	if j.session != nil {
		j.session.Unregister()
	}
}

// discard ends a job without touching its mount. The caller holds a.mu.
func (a *swarm) discard(j *job) {
	a.forget(j)
	j.cancel(errUnstaged)
	a.work.Go(j.release)
}
