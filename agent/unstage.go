package agent

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/await"
	"github.com/muster-hpc/muster/agent/internal/daemon/mounts"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/peer"
)

var (
	errUnstaged = errors.New("the job was unstaged")
	errOver     = errors.New("the scheduler has ended the job") // which it does not tell a waiting prolog
)

const (
	endedTTL      = time.Minute // Slurm waits two minutes before it starts, and announces, a requeued job
	unstageFanOut = 256
)

// Unstage ends a job here and on its other nodes: it unmounts and stops fetching. Cached data stays.
func (a *swarm) Unstage(ctx context.Context, c control.Caller, q control.UnstageRequest) (r control.UnstageReply, _ error) {
	if q.Announced {
		if !a.mayActForOthers(c) {
			return r, fmt.Errorf("%w: only root announces jobs", control.ErrRefused)
		}
		return a.withdraw(ctx, q.Job, q.Over), nil
	}
	u := unstageRequest{Job: q.Job, UID: a.scope(c), KeepIdle: q.Spare && q.Here}
	if q.Revision != "" {
		jobs := slices.DeleteFunc(a.jobsOf(u.Job, u.UID), func(j *job) bool { return j.request().Revision != q.Revision })
		a.log.Audit("unstage", "job", q.Job, "revision", q.Revision, "caller", c.String())
		r.Hosts = append(r.Hosts, a.unstageHere(ctx, u, jobs))
		return r, nil
	}
	var hosts []peer.Host
	for _, name := range q.Hosts {
		h, err := a.node.Lookup(ctx, name)
		if err != nil {
			return r, err
		}
		hosts = append(hosts, h)
	}
	idle, jobs := !u.KeepIdle && a.mounts.RemoveIdle(u.Job, u.UID), a.jobsOf(u.Job, u.UID)
	if !idle && len(jobs) == 0 && len(hosts) == 0 {
		return r, control.Errorf(control.CodeNotFound, "job %s: not staged on node %s by this user", q.Job, a.o.Name)
	}
	a.log.Audit("unstage", "job", q.Job, "caller", c.String())
	if r.Hosts = append(r.Hosts, a.unstageHere(ctx, u, jobs)); q.Here {
		return r, nil
	}
	for _, j := range jobs {
		hosts = append(hosts, j.request().Hosts...)
	}
	slices.SortFunc(hosts, func(x, y peer.Host) int { return cmp.Or(cmp.Compare(x.Name, y.Name), cmp.Compare(x.Addr, y.Addr)) })
	hosts = a.node.Others(slices.Compact(hosts))
	if len(hosts) > cluster.TreeAbove {
		answers := unstageTree.Ask(ctx, a.node, hosts, u, unstageRPC.Timeout/3)
		for name, got := range answers {
			got.Host = name
			r.Hosts = append(r.Hosts, got)
		}
		hosts = unanswered(hosts, answers)
	}
	r.Hosts = append(r.Hosts, a.unstageAt(ctx, hosts, u, unstageRPC.Timeout)...)
	slices.SortStableFunc(r.Hosts[1:], func(x, y control.UnstagedHost) int { return cmp.Compare(x.Host, y.Host) })
	return r, nil
}

func (a *swarm) unstageAt(ctx context.Context, hosts []peer.Host, u unstageRequest, timeout time.Duration) []control.UnstagedHost {
	return cluster.FanOut(hosts, unstageFanOut, func(h peer.Host) control.UnstagedHost {
		ctx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		got, err := cluster.Ask(ctx, a.node, h, unstageRPC, u)
		if got.Host = h.Name; err != nil {
			got.Error = err.Error()
		}
		return got
	})
}

func (a *swarm) unstageHere(ctx context.Context, u unstageRequest, jobs []*job) control.UnstagedHost {
	r := control.UnstagedHost{Host: a.o.Name}
	if u.Over { // a step may be just about to ask for its image
		a.ended.Put(u.Job, true, endedTTL)
		jobs = a.jobsOf(u.Job, u.UID)
	}
	for _, j := range jobs {
		if u.Unclaimed {
			if !a.drop(j) && u.Over && !j.progress.State().Done() {
				j.cancel(errOver) // releases waiters; the epilog unstages the rest
			}
			continue
		}
		busy, err := a.remove(ctx, j, u.KeepIdle)
		if r.Busy = r.Busy || busy; err != nil {
			r.Error = fmt.Sprintf("job %s: %v", j.id, err)
		}
	}
	return r
}

// end removes a job on the agent's own initiative.
func (a *swarm) end(j *job) error {
	ctx, cancel := context.WithTimeout(a.ctx, mounts.UnmountTimeout)
	defer cancel()
	_, err := a.remove(ctx, j, false)
	return err
}

// remove stops a job's work and releases its mount, record and blobs. With keepIdle, the mount may stay for reuse.
func (a *swarm) remove(ctx context.Context, j *job, keepIdle bool) (busy bool, err error) {
	j.cancel(errUnstaged)
	if err := await.Chan(ctx, j.finished); err != nil {
		return false, err
	}
	j.ending.Lock()
	defer j.ending.Unlock()
	if a.job(j.id) != j { // its mount may be another job's by now
		return false, nil
	}
	var idle *mounts.Idle
	if s := j.progress.State(); keepIdle && s.Phase == control.PhaseDone && (s.Ready == control.Complete || s.Local) && s.Mount != "" {
		idle = &mounts.Idle{Job: j.request().Job, UID: j.request().UID, Layers: j.session.Plan.Digests}
	}
	if busy, err = j.mount.Remove(idle); err != nil {
		return busy, err
	}
	a.removeRecord(j.id)
	a.mu.Lock()
	a.forget(j)
	a.mu.Unlock()
	if j.session != nil {
		j.indexes.Promote()
		j.mount.DropIndexes(j.session.Plan.DigestsWithDonors())
		j.forgetDonors()
	}
	j.saveHistory()
	j.release()
	return busy, nil
}
