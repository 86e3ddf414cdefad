package swarm

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/peer"
)

var (
	errUnstaged = errors.New("the job was unstaged")
	errOver     = errors.New("the scheduler has ended the job") // which it does not tell a waiting prolog
)

const (
	endedTTL      = time.Minute      // Slurm waits two minutes before it starts, and announces, a requeued job
	endTimeout    = 30 * time.Second // for a cancelled job's work to stop
	unstageFanOut = 256
)

// Unstage ends a job here and on its other nodes: it releases the image and stops fetching. Cached data stays.
func (sw *Swarm) Unstage(ctx context.Context, c control.Caller, q control.UnstageRequest) (r control.UnstageReply, _ error) {
	if q.Announced {
		if !sw.MayActForOthers(c) {
			return r, fmt.Errorf("%w: only root announces jobs", control.ErrRefused)
		}
		return sw.withdraw(ctx, q.Job, q.Over), nil
	}
	u := unstageRequest{Job: q.Job, UID: sw.Scope(c), Within: q.Within, KeepIdle: q.Spare && q.Here}
	if q.Revision != "" {
		jobs := slices.DeleteFunc(sw.JobsOf(u.Job, u.UID), func(j *Job) bool { return j.Request().Revision != q.Revision })
		sw.Log.Audit("unstage", "job", q.Job, "revision", q.Revision, "caller", c.String())
		r.Hosts = append(r.Hosts, sw.unstageHere(ctx, u, jobs))
		return r, nil
	}
	if q.Over && sw.MayActForOthers(c) {
		sw.markReleased(q.Job)
	}
	var hosts []peer.Host
	for _, name := range q.Hosts {
		h, err := sw.Node.Lookup(ctx, name)
		if err != nil {
			return r, err
		}
		hosts = append(hosts, h)
	}
	idle, jobs := !u.KeepIdle && sw.Owner.RemoveIdle(u.Job, u.UID), sw.JobsOf(u.Job, u.UID)
	if !idle && len(jobs) == 0 && len(hosts) == 0 {
		return r, control.Errorf(control.CodeNotFound, "job %s: not staged on node %s by this user", q.Job, sw.o.Name)
	}
	isKept := sw.leaveToOthers(ctx, jobs, q.Within, (*Job).isBetweenSteps)
	if isKept {
		r.Hosts = append(r.Hosts, control.UnstagedHost{Host: sw.o.Name, Kept: true})
		u.Unclaimed = true // the other nodes only forget that the caller's job has asked
	} else {
		sw.Log.Audit("unstage", "job", q.Job, "caller", c.String())
		if !q.Here {
			sw.markUnstaged(jobs)
		}
		r.Hosts = append(r.Hosts, sw.unstageHere(ctx, u, jobs))
	}
	if q.Here {
		return r, nil
	}
	for _, j := range jobs {
		hosts = append(hosts, j.Request().Hosts...)
	}
	slices.SortFunc(hosts, func(x, y peer.Host) int { return cmp.Or(cmp.Compare(x.Name, y.Name), cmp.Compare(x.Addr, y.Addr)) })
	hosts = sw.Node.Others(slices.Compact(hosts))
	if isKept {
		brief, cancel := context.WithTimeout(ctx, sw.o.Ask)
		defer cancel()
		sw.unstageOthers(brief, hosts, u) // a node that misses this only keeps the stage longer
		return r, nil
	}
	r.Hosts = append(r.Hosts, sw.unstageOthers(ctx, hosts, u)...)
	return r, nil
}

// unstageOthers sends a request to other nodes, and returns their results by name.
func (sw *Swarm) unstageOthers(ctx context.Context, hosts []peer.Host, u unstageRequest) (all []control.UnstagedHost) {
	if len(hosts) > cluster.TreeAbove {
		answers := unstageTree.Ask(ctx, sw.Node, hosts, u, unstageRPC.Timeout/3)
		for name, got := range answers {
			got.Host = name
			all = append(all, got)
		}
		hosts = unanswered(hosts, answers)
	}
	all = append(all, sw.unstageAt(ctx, hosts, u, unstageRPC.Timeout)...)
	slices.SortStableFunc(all, func(x, y control.UnstagedHost) int { return cmp.Compare(x.Host, y.Host) })
	return all
}

// leaveToOthers withdraws a scheduler's job from some stages, and reports whether another running job has asked for one of them. The
// tasks of an array get the same stage.
// askScheduler, if not nil, decides about jobs that have no process on this node.
func (sw *Swarm) leaveToOthers(ctx context.Context, jobs []*Job, within string, askScheduler func(*Job) bool) (isNeeded bool) {
	if within == "" {
		return false
	}
	for _, j := range jobs {
		j.request.withdraw(within)
		if len(j.request.askingJobs()) > 0 {
			sw.mu.Lock()
			sw.saveOwners(j)
			sw.mu.Unlock()
		}
	}
	return slices.ContainsFunc(jobs, func(j *Job) bool { return j.isAskedForByRunningJob(ctx, askScheduler) })
}

// isAskedForByRunningJob is also true if a request arrives during the check, or ctx ends.
func (j *Job) isAskedForByRunningJob(ctx context.Context, askScheduler func(*Job) bool) bool {
	asked := j.request.lastAsked()
	for _, name := range slices.Backward(j.request.askingJobs()) { // the newest are the most likely to be running
		mayRun := !j.swarm.ends.has(name, endReleased)
		if ctx.Err() != nil {
			return true
		}
		if mayRun && j.runsHere(name) {
			return true
		}
	}
	if askScheduler != nil && askScheduler(j) {
		return true
	}
	return !j.request.lastAsked().Equal(asked)
}

// markUnstaged keeps a waiting call of Stage from starting jobs again, as it does after an agent's restart.
func (sw *Swarm) markUnstaged(jobs []*Job) {
	for _, j := range jobs {
		sw.ends.add(j.ID, endUnstaged)
	}
}

func (sw *Swarm) unstageAt(ctx context.Context, hosts []peer.Host, u unstageRequest, timeout time.Duration) []control.UnstagedHost {
	return cluster.FanOut(hosts, unstageFanOut, func(h peer.Host) control.UnstagedHost {
		ctx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		got, err := cluster.Ask(ctx, sw.Node, h, unstageRPC, u)
		if got.Host = h.Name; err != nil {
			got.Error = err.Error()
		}
		return got
	})
}

func (sw *Swarm) unstageHere(ctx context.Context, u unstageRequest, jobs []*Job) control.UnstagedHost {
	r := control.UnstagedHost{Host: sw.o.Name}
	if u.Over { // a step may be just about to ask for its image
		sw.ends.add(u.Job, endCancelled)
		jobs = append(sw.JobsOf(u.Job, u.UID), sw.namelessJobs(u.Job)...)
	}
	for _, j := range jobs {
		if u.Unclaimed {
			if !sw.drop(j) && u.Over && !j.Progress.State().Done() {
				j.cancel(errOver) // releases waiters; the epilog unstages the rest
			}
			continue
		}
		busy, err := sw.remove(ctx, j, u.KeepIdle)
		if r.Busy = r.Busy || busy; err != nil {
			r.Error = fmt.Sprintf("job %s: %v", j.ID, err)
		}
	}
	return r
}

// End removes a job on the agent's own initiative.
func (sw *Swarm) End(j *Job) error {
	ctx, cancel := context.WithTimeout(sw.ctx, endTimeout)
	defer cancel()
	_, err := sw.remove(ctx, j, false)
	return err
}

// Suspend is End for a job that will be requested again. As after a reboot, its layer indexes and its reuse plan stay.
func (sw *Swarm) Suspend(j *Job) error {
	ctx, cancel := context.WithTimeout(sw.ctx, endTimeout)
	defer cancel()
	_, err := sw.retire(ctx, j, false, func() {})
	return err
}

// remove stops a job's work and releases its image and blobs. With keepIdle, the image may stay for reuse.
func (sw *Swarm) remove(ctx context.Context, j *Job, keepIdle bool) (busy bool, err error) {
	return sw.retire(ctx, j, keepIdle, func() {
		j.Consumer.DropIndexes(j.Session.Plan.DigestsWithDonors())
		j.donors.forget()
	})
}

// retire is remove, with a function that deletes what the cache has for this job alone.
func (sw *Swarm) retire(ctx context.Context, j *Job, keepIdle bool, deleteFiles func()) (busy bool, err error) {
	j.cancel(errUnstaged)
	if err := await.Chan(ctx, j.finished); err != nil {
		return false, err
	}
	j.ending.Lock()
	defer j.ending.Unlock()
	if sw.Job(j.ID) != j { // its image may be another job's by now
		return false, nil
	}
	if busy, err = j.Consumer.Release(keepIdle); err != nil {
		return busy, err
	}
	hasEnded := sw.retiring.Do(func() { sw.finishRetiring(j, deleteFiles) })
	if !hasEnded {
		return busy, errStopped
	}
	return busy, nil
}

// finishRetiring takes a job out of the table, saves its records and releases its blobs.
func (sw *Swarm) finishRetiring(j *Job, deleteFiles func()) {
	sw.mu.Lock()
	sw.forget(j)
	sw.mu.Unlock()
	if j.Session != nil {
		publisher{j}.addProfile()
		j.indexes.Promote()
		deleteFiles()
	}
	j.saveHistory()
	j.release()
	// Announce partly downloaded layers, so that the next job step can fetch the cached parts from this node.
	if j.Session != nil && j.Progress.State().Ready != control.Complete {
		sw.leftCrowd.Store(j.Session.Plan.Me >= cluster.EnoughHolders)
		sw.Node.AnnounceSoon()
	}
}
