package agent

import (
	"cmp"
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/await"
	"github.com/muster-hpc/muster/agent/internal/daemon/mounts"
	"github.com/muster-hpc/muster/agent/internal/swarm/history"
	"github.com/muster-hpc/muster/agent/internal/swarm/indexer"
	"github.com/muster-hpc/muster/agent/internal/swarm/progress"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/internal/swarm/transfer"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

// A job is a staging request on this node: running, or done and kept until it is unstaged.
type job struct {
	a        *swarm
	id       string
	clock    history.Clock // at the start
	restored bool          // after a restart, with its history record already written
	adopted  bool          // from an earlier agent
	accepted bool          // see record.Accepted

	startedBy string // a peer, until a local user requests the job; guarded by swarm.mu
	evicted   bool   // by makeRoom; guarded by swarm.mu

	ctx      context.Context // ended by Unstage and by shutdown
	cancel   context.CancelCauseFunc
	claimed  chan struct{} // closed by the first real request; an announcement or a plan may come earlier
	loaded   chan struct{} // closed when stage has loaded the image
	finished chan struct{} // closed when run has returned
	release  func()        // closes session and indexes, once
	ending   sync.Mutex    // held while the mount is removed

	progress    *progress.Tracker
	resolution  *resolve.Resolution
	session     *transfer.Session  // set under swarm.mu, before resolution has a plan
	indexes     *indexer.Set       // likewise
	reserved    *store.Reservation // set by run
	mount       *mounts.Mount
	image       atomic.Pointer[origin.Image] // with all its layers; set by loadImage
	encoded     atomic.Pointer[[]byte]       // likewise; once the job has finished, the cache may evict its copy
	mountFailed atomic.Bool
	rawFiles    atomic.Pointer[[]image.RawFile] // of the requested layers; set by loadImage
	rawMiss     atomic.Pointer[time.Time]       // see noteMiss
	reuse       reuseState

	leases     *leases  // nil unless this node is a seed outside the job
	seedErrors sync.Map // outside seed → what was wrong with it at the last renewal, or ""

	mu      sync.Mutex
	req     resolve.Request
	timeout *time.Timer
}

func (a *swarm) newJob(id string, q resolve.Request) *job {
	j := &job{
		a: a, id: id, req: q, timeout: time.NewTimer(q.Limit()),
		claimed: make(chan struct{}), loaded: make(chan struct{}), finished: make(chan struct{}),
		clock: history.Now(), progress: progress.New(a.o.Name, a.cache.Written),
		resolution: a.resolver.Begin(id), mount: a.mounts.Add(id),
	}
	if q.Delegation != "" {
		j.leases = newLeases()
	}
	j.resolution.OnFailover = func(cause error) {
		j.progress.Update(func(s *control.HostState) { s.Retrying = cause.Error() })
	}
	j.ctx, j.cancel = context.WithCancelCause(a.ctx)
	j.release = sync.OnceFunc(func() {
		<-j.finished
		j.reserved.Release()
		if j.session != nil {
			j.session.Close()
			j.indexes.Close()
		}
	})
	return j
}

// request returns the job's request or, until it is claimed, as much of it as is known.
func (j *job) request() resolve.Request {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.req
}

// adopt merges another request into the job: it claims it, or raises the readiness that is wanted.
func (j *job) adopt(q resolve.Request) {
	j.mu.Lock()
	defer j.mu.Unlock()
	switch {
	case q.Announced:
		return
	case !await.Closed(j.claimed):
		q.Array = cmp.Or(q.Array, j.req.Array) // a node's hooks may not know it
		j.req = q
		close(j.claimed)
	case progress.Satisfies(j.req.Ready, q.Ready):
		return
	}
	j.req.Ready, j.req.Timeout = q.Ready, q.Timeout
	j.timeout.Reset(q.Limit())
	j.progress.Update(func(s *control.HostState) {
		if s.Phase == control.PhaseDone && !progress.Satisfies(s.Ready, q.Ready) {
			s.Phase = "fetch"
		}
	})
}

// until waits for a state.
func (j *job) until(ctx context.Context, is func(control.HostState) bool) (control.HostState, error) {
	for {
		s, _, changed := j.progress.Watch()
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

func (j *job) failed() bool { return j.progress.State().Phase == control.PhaseFailed }

// resolved returns the manifest digest and the plan ID, once they are known.
func (j *job) resolved() (manifest ztoc.Digest, plan string) {
	if p := j.resolution.Plan(); p != nil {
		return p.Spec.Manifest, p.ID
	}
	return "", ""
}

// currentState is the job's state with what is cached now: data can be lost after the image was complete.
func (j *job) currentState() control.HostState {
	s := j.progress.State()
	if j.resolution.Plan() == nil {
		return s
	}
	s.Present = j.session.Present()
	s.Local = s.Local && j.hasFiles()
	if s.Ready == control.Complete && s.Present < s.Total {
		s.Ready = control.Mounted
	}
	return s
}

// summary is the job's history record as of now.
func (j *job) summary() control.Record {
	q := j.request()
	r := control.Record{
		ID: j.id, Job: q.Job, Image: q.Image, UID: int64(q.UID), Asked: q.Ready, Began: j.progress.Began.Round(0),
		Boot: j.clock.Boot, Up: j.clock.Up, State: j.progress.State(), Work: j.progress.Work(),
	}
	if p := j.resolution.Plan(); p != nil {
		r.Digest, r.Plan, r.Layers = p.Spec.Manifest, p.ID, len(p.Layers)
	}
	for _, h := range q.Hosts {
		r.Hosts = append(r.Hosts, h.Name+"="+h.Addr)
	}
	return r
}

func (j *job) saveHistory() {
	if j.restored || j.isDelegated() {
		return
	}
	if err := j.a.history.Save(j.summary()); err != nil {
		j.a.log.Warn("cannot save a history record; the job will be missing from reports", "job", j.id, "cause", err)
	}
}
