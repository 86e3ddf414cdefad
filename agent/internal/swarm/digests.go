package swarm

import (
	"context"
	"sync"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/await"
	"github.com/muster-hpc/muster/agent/origin"
)

// postponesDigests reports whether the job indexes layers without their file digests, which only later versions of the
// image need. That takes a second pass, but shortens the wait for the mount. A member may not live that long, and an
// entry in IndexLocation should not wait for it.
func (j *Job) postponesDigests() bool {
	return !j.swarm.isMember() && j.swarm.o.IndexLocation == nil && j.Request().Ready == control.Mounted
}

// digestLater computes the file digests of the layers that this node has indexed, once staging has ended. It goes on
// after the job, since many are shorter than that takes. The digests only save transfers, so failing is no error.
func (j *Job) digestLater(img origin.Image) {
	sw := j.swarm
	sw.Go(func() {
		if await.Chan(sw.ctx, j.finished) != nil {
			return
		}
		for _, l := range img.Layers {
			if !j.indexes.Built(l.Digest) {
				continue
			}
			err := sw.digesting.run(sw.ctx, func(ctx context.Context) error { return sw.Indexer.Digest(ctx, l, sw.Tasks.pace) })
			if err != nil {
				sw.Log.Debug("cannot compute file digests", "job", j.ID, "layer", l.Digest, "cause", err)
			} else {
				sw.Node.AnnounceSoon()
			}
		}
	})
}

// An optionalWork runs one task at a time. A task keeps a layer from eviction, so a job that needs the room can stop it.
type optionalWork struct {
	turn    sync.Mutex // among tasks
	gate    sync.Mutex // held to start a task, and while the work is suspended
	cancel  context.CancelFunc
	running sync.WaitGroup
}

func (w *optionalWork) run(ctx context.Context, task func(context.Context) error) error {
	w.turn.Lock()
	defer w.turn.Unlock()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	w.gate.Lock()
	w.cancel = cancel
	w.running.Add(1)
	w.gate.Unlock()
	defer w.running.Done()
	return task(ctx)
}

// suspend ends the running task. No other starts until resume is called.
func (w *optionalWork) suspend() (resume func()) {
	w.gate.Lock()
	if w.cancel != nil {
		w.cancel()
	}
	w.running.Wait()
	return w.gate.Unlock
}
