package swarm

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"os"
	"slices"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/internal/swarm/indexer"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/startup"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// A pacer carries out a job's policy.Schedule: it measures the state of the job and the node, and delays, pauses or slows
// down the download accordingly.
type pacer struct {
	job      *Job
	grace    *startup.Grace
	layers   atomic.Pointer[policy.Layers] // nil until the job has a plan
	rawMiss  atomic.Pointer[time.Time]     // see noteMiss
	lastMiss atomic.Pointer[time.Time]     // when a program last waited for any layer
	needed   atomic.Bool                   // the mount is waiting for a whole layer
	// verifiesLate says that layers are hashed after their download. Hashing then does not count against the bandwidth budget, because
	// the download has already counted the same bytes.
	verifiesLate atomic.Bool
}

var errPaused = errors.New("a job's tasks are running on this node")

// schedule returns the current restrictions on the job's background work.
func (p *pacer) schedule() policy.Schedule {
	return policy.ScheduleOf(p.job.traits().Traits, p.state())
}

// state returns the current state of the job and the node. It is called for every transferred piece, so it must not do I/O.
func (p *pacer) state() policy.State {
	j, o := p.job, &p.job.swarm.o
	tasksAge := time.Since(j.swarm.Tasks.startOf(j.Request().Job))
	s := policy.State{
		Claimed:       j.Claimed(),
		Done:          j.isReady(),
		ModelReader:   isWithin(p.rawMiss.Load(), policy.ReaderTTL),
		StillLoading:  tasksAge < startup.MaxPeriod && isWithin(p.lastMiss.Load(), startup.Period),
		TasksAreNew:   tasksAge < startup.Period,
		MountBlocked:  p.needed.Load(),
		SeedAwaited:   j.seedLeases != nil && j.seedLeases.awaited(),
		TasksRunning:  j.swarm.Tasks.busy(),
		FetchOn:       o.FetchOn,
		RebuildsIndex: o.Trust == indexer.TrustSelf,
	}
	if layers := p.layers.Load(); layers != nil {
		s.Layers = *layers
	}
	return s
}

// isWithin reports whether an event happened less than d ago. It is false for nil.
func isWithin(event *time.Time, d time.Duration) bool { return event != nil && time.Since(*event) < d }

// notePlan records what the schedule needs to know about the job's plan.
func (p *pacer) notePlan(plan *resolve.Plan) {
	file := p.job.Request().File()
	isUnindexed := func(n int) bool { return plan.Spec.Blobs[n].Ztoc == "" }
	isHashed := func(d ztoc.Digest) bool { return !d.IsIdentity() }
	layers := policy.Layers{
		Indexed:    !slices.ContainsFunc(plan.Layers, isUnindexed),
		Profiled:   plan.Spec.KnowsFirst(),
		SingleNode: len(plan.Nodes) == 1,
		Local:      file != "" && plan.Size > 0 && len(plan.Donors) == 0 && !slices.ContainsFunc(plan.Digests, isHashed),
	}
	// Stat the file only if the job runs in the user's own process, because the agent does not have the user's permissions.
	if layers.Local && len(plan.Layers) == 1 && p.job.traits().Member {
		info, err := os.Stat(file)
		layers.PlainFile = err == nil && info.Mode().IsRegular()
	}
	p.layers.Store(&layers)
}

// pace keeps hashing and indexing within the budget. Bytes count against its bandwidth once.
func (p *pacer) pace(ctx context.Context, n int64) {
	j := p.job
	n = j.swarm.Tasks.budget.Yield(ctx, n, func() bool { return p.schedule().HashingYields })
	if j.Plan() != nil && j.Session.Downloading() || p.verifiesLate.Load() {
		j.swarm.Tasks.budget.WaitCPU(ctx, n, j.Background)
	} else {
		j.swarm.Tasks.budget.Wait(ctx, n, j.Background)
	}
}

// noteMiss records that a reader lacks a part of a blob. A program that reads a model needs all of it, whereas one that
// reads from other layers needs little, and the cores.
func (p *pacer) noteMiss(d ztoc.Digest, readAhead bool) {
	j := p.job
	if !readAhead {
		p.grace.Miss()
		p.lastMiss.Store(new(time.Now()))
	}
	if slices.ContainsFunc(j.RawFiles(), func(f image.RawFile) bool { return f.Blob.Digest == d }) {
		p.rawMiss.Store(new(time.Now()))
	}
}

// download runs the session's download whenever the schedule allows it, and retries it after transient errors.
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

// awaitPause waits until the Paused field of the job's schedule equals want.
func (p *pacer) awaitPause(ctx context.Context, want bool) error {
	for {
		tasksChanged := p.job.swarm.Tasks.nextChange()
		_, _, changed := p.job.Progress.Watch()
		if p.schedule().Paused == want {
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

// yieldToContainer delays the download if the schedule's AfterStartup field is set. It waits first until the image is mounted,
// and then until the container has had time to start. It stops waiting for the mount if AfterStartup becomes false.
func (p *pacer) yieldToContainer(ctx context.Context) error {
	for {
		s := p.state()
		s.MountBlocked = s.MountBlocked || p.lacksMetadata()
		if !policy.ScheduleOf(p.job.traits().Traits, s).AfterStartup {
			return nil
		}
		if s.Done {
			return p.grace.Wait(ctx)
		}
		if err := await.Sleep(ctx, blob.PollInterval); err != nil {
			return err
		}
	}
}

// awaitLayer delays the verification of a layer if the schedule's VerifyLater field is set. It waits until the whole layer has
// arrived, or until VerifyLater becomes false.
func (p *pacer) awaitLayer(ctx context.Context, h *blob.Handle) error {
	if !p.schedule().VerifyLater || h.Complete() {
		return nil
	}
	p.verifiesLate.Store(true)
	waiting, stop := context.WithCancel(ctx)
	defer stop()
	go func() {
		defer stop()
		_, _ = p.job.Until(waiting, func(control.HostState) bool { return !p.schedule().VerifyLater })
	}()
	_ = h.Wait(waiting, h.Whole()) // Wait fails only when its context is canceled
	return context.Cause(ctx)
}

// lacksMetadata reports whether a metadata blob (any blob other than a layer) is missing. Metadata can be evicted when the disk is full.
// The mount then waits for the missing blob, which only the background download restores.
func (p *pacer) lacksMetadata() bool {
	session := p.job.Session
	for n, h := range session.Blobs {
		if session.Plan.Spec.Blobs[n].Kind != planner.Layer && !h.Complete() {
			return true
		}
	}
	return false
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
	if j.traits().Lazy && await.Chan(ctx, j.image.loaded) == nil && j.Image().IsDirectory() {
		_, _ = j.Until(ctx, control.HostState.Done)
	}
}
