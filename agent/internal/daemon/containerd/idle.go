package containerd

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/snapshotter"
	"github.com/muster-hpc/muster/internal/await"
)

// idleAfter covers the time from a pull to its container, and from one container to its replacement.
const idleAfter = 10 * time.Second

// usageTable knows when containerd last needed each image. A mount costs two processes, so an image that has all its files
// and no container is left as a reboot leaves it: pinned, and mounted again when containerd asks.
type usageTable struct {
	byImage sync.Map // name → *usage
}

type usage struct {
	mu      sync.Mutex // held while the image is being unmounted
	holders int        // calls of the snapshotter that are using its jobs
	last    time.Time

	idle atomic.Pointer[control.JobStatus] // of the whole image's job when it was last suspended; read without waiting for an unmount
}

func (t *usageTable) of(image string) *usage {
	u, _ := t.byImage.LoadOrStore(image, &usage{last: time.Now()})
	return u.(*usage)
}

// hold keeps an image mounted until release is called, and for idleAfter longer.
func (t *usageTable) hold(image string) (release func()) {
	u := t.of(image)
	u.mu.Lock()
	defer u.mu.Unlock()
	u.holders++
	return sync.OnceFunc(func() {
		u.mu.Lock()
		defer u.mu.Unlock()
		u.holders, u.last = u.holders-1, time.Now()
	})
}

func (t *usageTable) forget(image string) { t.byImage.Delete(image) }

// forgetIdle takes an image out of the status, when only its base layers are left.
func (t *usageTable) forgetIdle(image string) { t.of(image).idle.Store(nil) }

// idleImages returns the last status of the suspended images that none of jobs has mounted again.
func (t *usageTable) idleImages(jobs []*swarm.Job) (list []control.JobStatus) {
	mounted := map[string]bool{}
	for _, j := range jobs {
		if q := j.Request(); q.Job == resolve.ContainerdJob && q.UID == 0 && q.Layers == 0 {
			mounted[q.Image] = true
		}
	}
	for name, value := range t.byImage.Range {
		if idle := value.(*usage).idle.Load(); idle != nil && !mounted[name.(string)] {
			list = append(list, *idle)
		}
	}
	return list
}

// unmountIdle suspends the jobs of idle images. A snapshot that is made after inUse was called is safe, because containerd
// gets its mounts only through hold.
func (c images) unmountIdle(ctx context.Context, inUse func(context.Context) ([]snapshotter.Tree, error)) {
	jobs := slices.DeleteFunc(c.Swarm.JobsOf(resolve.ContainerdJob, 0), func(j *swarm.Job) bool {
		return !c.pins.get(j.Request().Image).Mounted || !isSettled(j)
	})
	if len(jobs) == 0 {
		return
	}
	asked := time.Now()
	used, err := inUse(ctx)
	if err != nil {
		return // containerd's own calls report it
	}
	for _, j := range jobs {
		q := j.Request()
		if slices.ContainsFunc(used, func(t snapshotter.Tree) bool { return t.Image == q.Image && t.Layers == q.Layers }) {
			continue
		}
		if err := c.suspendIfIdle(j, asked); err != nil && ctx.Err() == nil {
			c.Log.Warn("cannot unmount an idle image", "image", q.Image, "cause", err)
		}
	}
}

// isSettled reports whether a job has all its files, and nothing left to do.
func isSettled(j *swarm.Job) bool {
	s := j.Status().State
	return s.Ready == control.Complete && await.Closed(j.Finished()) || s.Local && s.Done() && !j.Session.Downloading()
}

// suspendIfIdle measures up to the time at which the image had no snapshots. A container may have started long after that,
// while other images were being unmounted.
func (c images) suspendIfIdle(j *swarm.Job, unused time.Time) error {
	u := c.usage.of(j.Request().Image)
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.holders > 0 || unused.Sub(u.last) < idleAfter {
		return nil
	}
	if j.Request().Layers == 0 { // before the job is gone, so that the status never lacks the image
		status := j.Status()
		status.State.Mount = ""
		u.idle.Store(&status)
	}
	return c.Swarm.Suspend(j)
}
