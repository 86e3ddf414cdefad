package swarm

import (
	"context"
	"sync/atomic"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/history"
	"github.com/muster-hpc/muster/agent/internal/swarm/indexer"
	"github.com/muster-hpc/muster/agent/internal/swarm/progress"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/internal/swarm/telemetry"
	"github.com/muster-hpc/muster/agent/internal/swarm/transfer"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/startup"
	"github.com/muster-hpc/muster/ztoc"
)

// A Job is a staging request on this node: running, or done and kept until it is unstaged.
type Job struct {
	ID       string
	Progress *progress.Tracker
	Session  *transfer.Session // set under Swarm.mu, before the job has a Plan
	Consumer Consumer

	swarm        *Swarm
	clock        history.Clock  // the clock reading at the start of the job
	restored     bool           // the job was restored after a restart, and its history record is already written
	earlier      control.Record // the history record of a restored job
	unsavedReads atomic.Int64   // nanoseconds of read waits since ReadWait last saved the record
	accepted     bool           // see Checkpoint.Accepted

	startedBy string   // the peer that started the job; cleared when a local user requests the job; guarded by Swarm.mu
	askers    []string // peers that may still need the job; see watchOwners; guarded by Swarm.mu

	ctx           context.Context // ended by Unstage and by shutdown
	cancel        context.CancelCauseFunc
	finished      chan struct{}               // closed when run has returned
	release       func()                      // closes Session and indexes, once
	ending        await.Mutex                 // held while the consumer releases the image
	beforeRequest atomic.Pointer[callersWait] // of this node's first caller; the job's request may be a peer's
	wasLeft       atomic.Bool                 // the holder of its lease has gone
	ranOwnCopy    atomic.Bool                 // see serveOwnCopy
	stalled       atomic.Pointer[error]       // see Stalled

	waiters     atomic.Int64 // calls of Stage on this node that have not returned
	awaitsOwner atomic.Bool  // true while the job is blocked in awaitOwner

	request    *request
	resolution *resolve.Resolution
	indexes    *indexer.Set // set with Session
	image      *resolvedImage
	space      *space
	pacer      *pacer
	renewal    *renewal
	donors     *donors
	seeds      *outsideSeeds
	metadata   savedMetadata
	waiting    *telemetry.Waiting
	seedLeases *seedLeases // nil unless this node is a seed outside the job
}

func (sw *Swarm) newJob(id string, q resolve.Request) *Job {
	j := &Job{
		ID: id, Progress: progress.New(sw.o.Name, sw.Cache, sw.Node.Measured.Paused), swarm: sw, clock: history.Now(),
		finished: make(chan struct{}), request: newRequest(q), resolution: sw.Resolver.Begin(id), waiting: sw.waitingOf(q),
	}
	j.image = &resolvedImage{job: j, loaded: make(chan struct{})}
	j.space, j.pacer, j.donors, j.seeds = &space{job: j}, &pacer{job: j, grace: startup.NewGrace()}, &donors{job: j}, &outsideSeeds{job: j}
	j.renewal = &renewal{job: j}
	if j.traits().Delegated {
		j.seedLeases = newSeedLeases()
	}
	j.resolution.OriginWait = &j.Progress.Resolving
	j.resolution.OnFailover = func(cause error) {
		j.Progress.Update(func(s *control.HostState) { s.Retrying = cause.Error() })
	}
	j.ctx, j.cancel = context.WithCancelCause(sw.ctx)
	context.AfterFunc(j.ctx, j.Progress.Release)
	j.release = await.OnceFunc(func() {
		<-j.finished
		j.renewal.attempts.Close()
		j.space.release()
		if j.Session != nil {
			j.listPartial()
			j.Session.Close()
			j.indexes.Close()
		}
		if j.Session != nil && sw.ctx.Err() == nil { // running jobs outlive a stopping agent
			sw.disk.check()
		}
	})
	j.Consumer = sw.Owner.Attach(j)
	return j
}

// Request returns the job's request or, until it is claimed, as much of it as is known.
func (j *Job) Request() resolve.Request { return j.request.get() }

// Claimed reports whether a real request has arrived. An announcement or a peer's plan may start a job before that.
func (j *Job) Claimed() bool { return await.Closed(j.request.claimed) }

// Context ends when the job is unstaged or the swarm stops.
func (j *Job) Context() context.Context { return j.ctx }

// Finished is closed when staging has ended, with or without success.
func (j *Job) Finished() <-chan struct{} { return j.finished }

// Stalled returns why the download has failed or is waiting for other credentials, or nil.
func (j *Job) Stalled() error {
	if err := j.stalled.Load(); err != nil {
		return *err
	}
	return nil
}

// HasFiles reports whether every file of the image can be read from the cache.
func (j *Job) HasFiles() bool { return j.Plan() != nil && j.donors.hasFiles() }

// Plan is nil until the image is resolved.
func (j *Job) Plan() *resolve.Plan { return j.resolution.Plan() }

// Background reports whether the job's work counts against the node's budget now.
func (j *Job) Background() bool { return j.pacer.schedule().Budgeted }

// inUse reports whether the consumer has given the image to programs.
func (j *Job) inUse() bool { return j.Progress.State().Mount != "" }

// hasReaders reports whether programs may read the image, through the job's mount or through a lease.
func (j *Job) hasReaders() bool { return j.inUse() || j.traits().Leased }

// isReady reports whether the job's remaining work is background work. That is the case once the job has reached the requested state, and
// also while the job is blocked in awaitOwner.
func (j *Job) isReady() bool { return j.Progress.Done() || j.awaitsOwner.Load() }

// retriesDownload reports whether a failed download is tried again instead of failing the job: the user already has the
// image, or the job's own nodes decide how long to wait.
func (j *Job) retriesDownload() bool {
	// A later step may wait for more of an image from which the job's tasks are already running.
	runsTasks := j.Progress.WasReady() && j.inUse() && j.swarm.Tasks.Running(j.Request().Job)
	return j.traits().Delegated || j.isReady() || runsTasks
}

// Until waits for a state.
func (j *Job) Until(ctx context.Context, is func(control.HostState) bool) (control.HostState, error) {
	for {
		s, _, changed := j.Progress.Watch()
		if is(s) {
			return s, nil
		}
		select {
		case <-changed:
		case <-j.ctx.Done():
			return s, context.Cause(j.ctx)
		case <-ctx.Done():
			return s, context.Cause(ctx)
		}
	}
}

func (j *Job) failed() bool { return j.Progress.State().Phase == control.PhaseFailed }

// resolved returns the manifest digest and the plan ID, once they are known.
func (j *Job) resolved() (manifest ztoc.Digest, plan string) {
	if p := j.Plan(); p != nil {
		return p.Spec.Manifest, p.ID
	}
	return "", ""
}
