package swarm

import (
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/await"
)

// jobEndPoll is how often a cache that is too large looks for the end of jobs that have staged an image. No hook reports it.
const jobEndPoll = 15 * time.Second

// A diskShare shrinks a cache that has taken too much of a disk on which users have their caches too.
type diskShare struct {
	swarm *Swarm
	cache interface {
		Excess() int64
		LeaveRoomForUsers()
	}
	users userShares
	start sync.Once
	wake  chan struct{}
}

// check shrinks the cache, the users' caches and the number of forgotten stages in the background, if they are too large.
func (d *diskShare) check() {
	if d.cache.Excess() > 0 || d.users.mayBeExceeded(d.swarm) || len(d.swarm.Jobs()) > maxLeftByJobs {
		await.Poke(d.wake)
		d.start.Do(func() { d.swarm.Go(d.run) })
	}
}

// CheckDiskOnceRestored shrinks the cache for the jobs that have ended while no agent was running. It waits in the background until
// leases have come back, and all running jobs have reserved their space again.
func (sw *Swarm) CheckDiskOnceRestored() {
	sw.Go(func() {
		_ = await.Sleep(sw.ctx, jobEndPoll)
		for _, j := range sw.Jobs() {
			_, _ = j.Until(sw.ctx, control.HostState.Done) // it may have ended
		}
		if sw.ctx.Err() == nil {
			sw.disk.check()
		}
	})
}

func (d *diskShare) run() {
	var again <-chan time.Time
	for {
		select {
		case <-d.swarm.ctx.Done():
			return
		case <-d.wake:
		case <-again:
		}
		awaitsJob := d.shrink()
		d.users.enforce(d.swarm)
		d.swarm.endForgotten()
		if awaitsJob {
			again = time.After(jobEndPoll)
		}
	}
}

// shrink ends forgotten stages first, or else they would stay at the cost of the images in daily use. It reports whether a stage has
// stayed for a scheduler's job.
func (d *diskShare) shrink() (awaitsJob bool) {
	sw := d.swarm
	excess := d.cache.Excess()
	if excess == 0 {
		return false
	}
	crowdsUsers := crowdsUsersOut(sw.o.Store)
	for _, j := range sw.yielding(resolve.Request{}) {
		mayAwaitScript := j.Request().Within == "" && !crowdsUsers // no finished job has left it
		if j.request.wasAskedOutsideJobs() || mayAwaitScript || excess <= 0 {
			continue
		}
		hasEnded := sw.reclaim([]*Job{j}, "the shared disk")
		if hasEnded {
			excess -= j.Progress.State().Total
		} else if len(j.request.askingJobs()) > 0 {
			awaitsJob = true
		}
	}
	d.cache.LeaveRoomForUsers()
	return awaitsJob
}

// crowdsUsersOut reports whether a cache has more than half of the space that users' caches leave on its disk.
func crowdsUsersOut(st *store.Store) bool {
	used := st.Used()
	return used > store.DefaultQuota(st.Dir(), st.FS(), used) && len(st.UserStores()) > 0
}
