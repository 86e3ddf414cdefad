package swarm

import (
	"context"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/internal/procuse"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/peer"
)

// When space is short, a job that nobody needs is ended for one that is starting:
//
//   - What 'muster unstage' has not ended gives way to anybody, unless the scheduler's job that has staged it is still running.
//   - The image of a finished step gives way to the other steps of its job.
//
// Neither does while a process uses the mount, or the process that has asked for it is alive.

const (
	// namedGrace protects what was staged with a job name outside any known scheduler. The name stands for a job that may be starting.
	namedGrace = time.Hour
	// stepExitWait is how long a step waits for the processes of the previous one to exit.
	stepExitWait = 2 * time.Second
	// maxLeftByJobs limits the stages that schedulers' jobs leave on a node with room, because each keeps processes and memory.
	maxLeftByJobs = 32
)

// neededRPC asks the node on which 'muster stage' was run whether the job with an ID is still needed there.
var neededRPC = peer.Question[string, bool]{Name: "Needed"}

// mayYield reports whether a job with this owner and request, last asked for so long ago, may give way to the request next.
func mayYield(owner jobOwner, q resolve.Request, age time.Duration, next resolve.Request) bool {
	switch {
	case isForLater(next):
		return owner == ownedByUser && q.Within != ""
	case owner == ownedByStep:
		return q.UID == next.UID && (q.Job == next.Job || q.Job == next.Within)
	case owner == ownedByUser:
		isOfHook, isOfTask := next.Here && !next.Leased, next.Leased && !hasDefaultName(next)
		hasScheduler := isOfHook || isOfTask || next.Within != "" // so a job would have been recognized
		namesNoJob := hasDefaultName(q) || hasScheduler
		isOutsideJobs := namesNoJob && q.StagedOn != "" // releases up to 0.3.0 do not say in which job they run
		return isOutsideJobs || q.Within != "" || age > namedGrace
	}
	return false
}

// isForLater reports whether no job on this node is waiting for a request.
func isForLater(q resolve.Request) bool { return q.Job == prestageJob || q.Delegation != "" }

// yielding lists the jobs that may give way to a request, the least recently requested first.
func (sw *Swarm) yielding(next resolve.Request) []*Job {
	jobs := slices.DeleteFunc(sw.Jobs(), func(j *Job) bool {
		if isForLater(next) && j.request.wasAskedOutsideJobs() {
			return true
		}
		age := time.Since(j.request.lastAsked())
		return j.ID == next.ID() || j.mayBeAwaited() || !mayYield(j.request.getOwner(), j.Request(), age, next)
	})
	slices.SortFunc(jobs, func(a, b *Job) int { return a.request.lastAsked().Compare(b.request.lastAsked()) })
	return jobs
}

// mayBeAwaited reports whether a job is unfinished, and reclaim could not tell that its command is gone.
func (j *Job) mayBeAwaited() bool {
	q, owner := j.Request(), j.request.getOwner()
	hasStarter := owner == ownedByUser && q.Has(q.StagedOn)
	isTraceable := hasStarter || owner == ownedByStep
	isCandidate := isTraceable && j.space.size.Load() > 0
	return !j.Progress.State().Done() && !isCandidate
}

// CanFreeSpace reports whether the next job may find images that give way to it.
func (sw *Swarm) CanFreeSpace() bool {
	return sw.Owner.AnyIdle() || slices.ContainsFunc(sw.yielding(resolve.Request{}), func(j *Job) bool { return j.inUse() && !j.isNeededHere() })
}

// reclaim ends the first of some yielding jobs that nobody needs, and reports whether there was one.
func (sw *Swarm) reclaim(candidates []*Job, forWhom string) bool {
	for _, j := range candidates {
		asked := j.request.lastAsked()
		if j.isNeededHere() || j.isNeededByStarter() || j.isBetweenSteps() {
			continue
		}
		sw.mu.Lock() // a request that has been merged into the job must not lose it
		isUnchanged := j.request.lastAsked().Equal(asked)
		if isUnchanged {
			j.cancel(errUnstaged)
		}
		sw.mu.Unlock()
		if !isUnchanged {
			continue
		}
		sw.Log.Audit("unstage", "job", j.Request().Job, "uid", j.Request().UID, "cause", "unused, and "+forWhom+" needs the space")
		if err := sw.End(j); err == nil {
			return true
		}
	}
	return false
}

// reclaimSlot keeps a user's forgotten stages from using up maxPerUser for that user's jobs.
func (sw *Swarm) reclaimSlot(q resolve.Request) {
	isOthers := func(j *Job) bool { return j.Request().UID != q.UID }
	if q.UID != 0 && q.StagedOn == "" && sw.Job(q.ID()) == nil && len(slices.DeleteFunc(sw.Jobs(), isOthers)) >= maxPerUser {
		sw.reclaim(slices.DeleteFunc(sw.yielding(q), isOthers), "job "+q.Job)
	}
}

// leftByJobs lists the stages that only schedulers' jobs have asked for, the oldest first. It omits jobs that are known to be running.
func (sw *Swarm) leftByJobs() []*Job {
	return slices.DeleteFunc(sw.yielding(resolve.Request{Job: prestageJob}), func(j *Job) bool { return sw.isRunning(j.Request().Within, j.Request().UID) })
}

// endForgotten ends the oldest stages of finished jobs, down to maxLeftByJobs.
func (sw *Swarm) endForgotten() {
	left := sw.leftByJobs()
	excess := len(left) - maxLeftByJobs
	for i := 0; excess > 0 && i < len(left) && sw.ctx.Err() == nil; i++ {
		hasEnded := sw.reclaim(left[i:i+1], "a later stage")
		if hasEnded {
			excess--
		}
	}
}

func (j *Job) isNeededHere() bool {
	q, sw := j.Request(), j.swarm
	if j.request.getOwner() == ownedByUser && (sw.isRunning(q.Job, q.UID) || sw.isRunning(q.Within, q.UID)) {
		return true
	}
	isRunningSibling := func(name string) bool { return name != q.Within && j.runsHere(name) }
	if slices.ContainsFunc(j.request.askingJobs(), isRunningSibling) {
		return true
	}
	return j.waiters.Load() > 0 || j.request.hasLiveCaller() || procuse.Any(j.ctx, procuse.Query{UID: q.UID, Job: q.Within, Mounts: j.Consumer.Mounts()})
}

// runsHere reports whether a scheduler's job of the same user has begun on this node or has a process there.
func (j *Job) runsHere(name string) bool {
	uid := j.Request().UID
	return j.swarm.isRunning(name, uid) || procuse.Any(j.ctx, procuse.Query{UID: uid, Job: name})
}

// isRunning reports whether a scheduler's hooks have begun a job on this node, and not ended it.
func (sw *Swarm) isRunning(name string, uid uint32) bool {
	isOfHook := func(j *Job) bool { return j.Owned() && j.Request().Here }
	return name != "" && (sw.Tasks.Running(name) || slices.ContainsFunc(sw.JobsOf(name, int64(uid)), isOfHook))
}

// isBetweenSteps asks the scheduler about the jobs that have staged the image, unless their epilog has just run here.
func (j *Job) isBetweenSteps() bool {
	hasEnded := func(name string) bool { return j.swarm.ends.has(name, endReleased) }
	runs, within := j.swarm.o.JobRuns, slices.DeleteFunc(j.request.askingJobs(), hasEnded)
	return runs != nil && len(within) > 0 && runs(j.ctx, j.swarm.o.Name, j.Request().UID, within)
}

// hasOutlivedItsJob reports whether the Slurm job of a lease has ended. A job without steps may still be running, as with salloc's shell.
func (j *Job) hasOutlivedItsJob(ctx context.Context) bool {
	q, sw := j.Request(), j.swarm
	if !procuse.HasEnded(ctx, q.Job) {
		return false
	}
	return sw.o.JobRuns == nil || sw.ends.has(q.Job, endReleased) || !sw.o.JobRuns(ctx, sw.o.Name, q.UID, []string{q.Job})
}

// expire ends a user's failed stage after namedGrace, because nobody unstages what has failed.
func (j *Job) expire() {
	timer := time.AfterFunc(namedGrace, func() {
		if j.request.getOwner() == ownedByUser && !j.inUse() {
			j.swarm.Go(func() { _ = j.swarm.End(j) }) // it has no mount that could fail to end
		}
	})
	context.AfterFunc(j.ctx, func() { timer.Stop() })
}

// isNeededByStarter asks the node that has started the job: between two steps, a scheduler's job has no process on its other nodes.
func (j *Job) isNeededByStarter() bool {
	sw, q := j.swarm, j.Request()
	i := slices.IndexFunc(q.Hosts, func(h peer.Host) bool { return h.Name == q.StagedOn })
	if i < 0 || q.StagedOn == sw.o.Name {
		return false
	}
	ctx, cancel := context.WithTimeout(j.ctx, sw.o.Ask)
	defer cancel()
	needed, err := cluster.Ask(ctx, sw.Node, q.Hosts[i], neededRPC, j.ID)
	if err != nil { // a node that is down runs no job, but one that is slow may
		return slices.ContainsFunc(sw.Node.Members(), func(h peer.Host) bool { return h.Name == q.StagedOn })
	}
	return needed
}

func (sw *Swarm) handleNeeded(_ context.Context, from, id string) (bool, error) {
	j := sw.Job(id)
	return j != nil && j.Request().Has(from) && j.isNeededHere(), nil
}
