package swarm

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/await"
	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/internal/swarm/indexer"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/startup"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// A pacer decides when a job's download runs, and whether it counts against the node's budget.
type pacer struct {
	job     *Job
	grace   *startup.Grace
	rawMiss atomic.Pointer[time.Time] // see noteMiss
	needed  atomic.Bool               // the mount is waiting for a whole layer
}

var errPaused = errors.New("a job's tasks are running on this node")

// background reports whether the budget applies to the job: tasks run on this node, and neither a request nor the reader of
// a raw file is waiting for it. A seed outside the job always has other users.
func (p *pacer) background() bool {
	j := p.job
	if j.isDelegated() {
		return !j.leases.awaited()
	}
	if missed := p.rawMiss.Load(); missed != nil && time.Since(*missed) < policy.ReaderTTL {
		return false
	}
	return j.swarm.Tasks.busy() && (!j.Claimed() || j.Request().Job == prestageJob || j.Progress.State().Done())
}

// pace keeps hashing and indexing within the budget. Bytes count against its bandwidth once.
func (p *pacer) pace(ctx context.Context, n int64) {
	j := p.job
	if j.Plan() != nil && j.Session.Downloading() {
		j.swarm.Tasks.budget.WaitCPU(ctx, n, p.background)
	} else {
		j.swarm.Tasks.budget.Wait(ctx, n, p.background)
	}
}

// noteMiss records that a reader lacks a part of a blob. A program that reads a model needs all of it, whereas one that
// reads from other layers needs little, and the cores.
func (p *pacer) noteMiss(d ztoc.Digest, readAhead bool) {
	j := p.job
	if !readAhead {
		p.grace.Miss()
	}
	if slices.ContainsFunc(j.RawFiles(), func(f image.RawFile) bool { return f.Blob.Digest == d }) {
		p.rawMiss.Store(new(time.Now()))
	}
}

// download runs the session's download. Without FetchOn, it pauses while tasks run here and nobody is waiting for it.
func (p *pacer) download(ctx context.Context) error {
	j := p.job
	if err := p.yieldToContainer(ctx); err != nil {
		return err
	}
	for p.awaitPause(ctx, false) == nil {
		running, stop := context.WithCancelCause(ctx)
		go func() { stop(cmp.Or(p.awaitPause(running, true), errPaused)) }()
		secret := j.Request().Secret
		err := j.Session.Download(running)
		switch stop(nil); {
		case err != nil && errors.Is(context.Cause(running), errPaused):
			j.swarm.Log.Info("pausing staging while tasks run on this node", "job", j.ID)
		case origin.Unavailable(err) && j.retriesDownload(): // the job may outlast the outage
			j.swarm.Log.Warn("the background download failed and will be retried", "job", j.ID, "cause", err)
			_ = await.Sleep(ctx, time.Second)
		case j.Session.IsFileError(err):
			p.awaitDirectoryMount(ctx)
			return err
		case errors.Is(err, origin.ErrUnauthorized) && j.retriesDownload():
			j.swarm.Log.Warn("the registry refuses a running job's credentials; the download resumes when they are renewed",
				"job", j.ID, "cause", err)
			j.stalled.Store(&err)
			p.awaitRenewal(ctx, secret)
		default:
			return err
		}
	}
	return context.Cause(ctx)
}

// awaitPause waits until the download should pause, or should not. Unscheduled and delegated jobs never pause.
func (p *pacer) awaitPause(ctx context.Context, want bool) error {
	j := p.job
	for {
		busy, tasksChanged := j.swarm.Tasks.paused()
		s, _, changed := j.Progress.Watch()
		q := j.Request()
		awaited := j.Claimed() && q.Served() && !s.Done() || j.isDelegated()
		if want == (busy && !awaited && !j.swarm.Owner.Unscheduled(q)) {
			return nil
		}
		select {
		case <-tasksChanged:
		case <-changed:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// yieldToContainer delays background work on a lazily mounted image until an unscheduled container has started, or waits for data.
func (p *pacer) yieldToContainer(ctx context.Context) error {
	j := p.job
	plan, q := j.Session.Plan, j.Request()
	unindexed := slices.ContainsFunc(plan.Layers, func(n int) bool { return plan.Spec.Blobs[n].Ztoc == "" })
	if !j.swarm.Owner.Unscheduled(q) || unindexed || j.swarm.o.Trust == indexer.TrustSelf || q.NoMount || q.Ready != control.Mounted {
		return nil
	}
	for !j.Progress.State().Done() {
		if j.Request().Ready != control.Mounted || p.needed.Load() { // somebody is waiting for the download
			return nil
		}
		// A full disk can evict the job's metadata. The mount waits for that, and only the download restores it.
		for n, h := range j.Session.Blobs {
			if plan.Spec.Blobs[n].Kind != planner.Layer && !h.Complete() {
				return nil
			}
		}
		if err := await.Sleep(ctx, blob.PollInterval); err != nil {
			return err
		}
	}
	return p.grace.Wait(ctx)
}

// awaitRenewal waits until the job has other credentials than the refused ones, or a request needs the download's
// result. Repeating a refused password could lock the account.
func (p *pacer) awaitRenewal(ctx context.Context, refused map[string]string) {
	j := p.job
	defer j.stalled.Store(nil)
	for j.Stalled() != nil && maps.Equal(j.Request().Secret, refused) && j.retriesDownload() && !j.Session.Complete() {
		if await.Sleep(ctx, time.Second) != nil {
			return
		}
		j.renewal.renew()
	}
}

// awaitDirectoryMount keeps one file that has changed from failing a directory that need only be mounted.
func (p *pacer) awaitDirectoryMount(ctx context.Context) {
	j := p.job
	if j.Request().Ready == control.Mounted && await.Chan(ctx, j.image.loaded) == nil && j.Image().IsDirectory() {
		_, _ = j.Until(ctx, control.HostState.Done)
	}
}
