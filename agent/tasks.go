package agent

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/await"
	"github.com/muster-hpc/muster/agent/internal/daemon/mounts"
	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/agent/internal/swarm/budget"
	"github.com/muster-hpc/muster/agent/origin"
)

// startupGrace is how long a program that has just started has the network and CPUs to itself.
const startupGrace = 5 * time.Second

var errPaused = errors.New("a job's tasks are running on this node")

// tasks tracks which jobs have tasks running on this node, and decides what the agent may do meanwhile.
type tasks struct {
	log                  *slog.Logger
	fetchOn, serveOthers bool
	budget               *budget.Budget

	mu      sync.Mutex
	running map[string]bool
	began   time.Time // of the latest job's tasks
	changed await.Signal
}

func (t *tasks) set(job string, running bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if running && !t.running[job] {
		t.running[job], t.began = true, time.Now()
		t.budget.Starting(t.began.Add(startupGrace))
	} else if !running {
		delete(t.running, job)
	}
	t.changed.Notify()
	t.log.Info("tasks", "job", job, "running", running, "jobs with tasks here", len(t.running))
}

// missed notes that a program has waited for data. If it began recently, it is still starting.
func (t *tasks) missed() {
	t.mu.Lock()
	defer t.mu.Unlock()
	if time.Since(t.began) < policy.MaxStartup {
		t.budget.Starting(time.Now().Add(startupGrace))
	}
}

func newTasks(o Options) *tasks {
	return &tasks{
		log: o.Log, fetchOn: o.FetchOn, serveOthers: o.ServeOthers, running: map[string]bool{},
		budget: budget.New(float64(o.BusyCPU)/100, o.BusyBandwidth),
	}
}

// busy reports whether any job's tasks are running.
func (t *tasks) busy() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.running) > 0
}

// paused reports whether prefetch should pause, with a channel that is closed when that may have changed.
func (t *tasks) paused() (bool, <-chan struct{}) {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.running) > 0 && !t.fetchOn, t.changed.Next()
}

// serves reports whether to accept prefetch streams from the nodes of a job; "" is any that this node is not in.
func (t *tasks) serves(job string) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.running) == 0 || t.serveOthers || t.fetchOn && job != "" || t.running[job]
}

// servesMirror reports whether to serve other nodes' mirrors. Their clients are waiting, so a node over its budget
// declines instead of slowing them down.
func (t *tasks) servesMirror() bool { return !t.busy() || t.serveOthers && !t.budget.Exhausted() }

// Tasks is called by the hooks when a job's tasks start and end on this node.
func (a *Agent) Tasks(_ context.Context, c control.Caller, q control.TasksRequest) error {
	if !a.mayActForOthers(c) {
		return fmt.Errorf("%w: only root can report tasks", control.ErrRefused)
	}
	if q.Prolog > 0 {
		for _, j := range a.jobsOf(q.Job, -1) {
			j.progress.Event(control.PartProlog, q.Prolog) // saved at the first read, or when the job ends
		}
	}
	a.tasks.set(q.Job, q.Running)
	a.work.Go(a.endLost)
	return nil
}

// endLost ends jobs whose epilog timed out on the agent and unmounted the image itself. The node would stay busy forever.
func (a *Agent) endLost() {
	for _, j := range a.allJobs() {
		s, name := j.progress.State(), j.request().Job
		if s.Phase != control.PhaseDone || s.Mount == "" || mounts.IsMounted(s.Mount) || j.ctx.Err() != nil {
			continue
		}
		err := a.end(j)
		a.log.Warn("a job ended without notifying this agent", "job", j.id, "cause", err)
		if !slices.ContainsFunc(a.jobsOf(name, -1), func(other *job) bool { return mounts.IsMounted(other.mount.Dir()) }) {
			a.tasks.set(name, false)
		}
	}
}

// background reports whether the budget applies to the job: tasks run on this node, and neither a request nor the reader of
// a raw file is waiting for it. A seed outside the job always has other users.
func (j *job) background() bool {
	if j.isDelegated() {
		return !j.leases.awaited()
	}
	if missed := j.rawMiss.Load(); missed != nil && time.Since(*missed) < policy.ReaderTTL {
		return false
	}
	return j.a.tasks.busy() && (!await.Closed(j.claimed) || j.request().Job == prestageJob || j.progress.State().Done())
}

// pace keeps hashing and indexing within the budget. Bytes count against its bandwidth once.
func (j *job) pace(ctx context.Context, n int64) {
	if j.resolution.Plan() != nil && j.session.Downloading() {
		j.a.tasks.budget.WaitCPU(ctx, n, j.background)
	} else {
		j.a.tasks.budget.Wait(ctx, n, j.background)
	}
}

// download runs the session's download. Without FetchOn, it pauses while tasks run here and nobody is waiting for it.
func (j *job) download(ctx context.Context) error {
	if err := j.yieldToContainer(ctx); err != nil {
		return err
	}
	for j.awaitPause(ctx, false) == nil {
		running, stop := context.WithCancelCause(ctx)
		go func() { stop(cmp.Or(j.awaitPause(running, true), errPaused)) }()
		secret := j.request().Secret
		err := j.session.Download(running)
		switch stop(nil); {
		case err != nil && errors.Is(context.Cause(running), errPaused):
			j.a.log.Info("pausing staging while tasks run on this node", "job", j.id)
		case origin.Unavailable(err) && j.retriesDownload(): // the job may outlast the outage
			j.a.log.Warn("the background download failed and will be retried", "job", j.id, "cause", err)
			_ = await.Sleep(ctx, time.Second)
		case j.session.IsFileError(err):
			j.awaitDirectoryMount(ctx)
			return err
		case errors.Is(err, origin.ErrUnauthorized) && j.retriesDownload():
			j.a.log.Warn("the registry refuses a running job's credentials; the download resumes when they are renewed",
				"job", j.id, "cause", err)
			j.awaitRenewal(ctx, secret)
		default:
			return err
		}
	}
	return context.Cause(ctx)
}

// awaitPause waits until the download should pause, or should not. containerd's pulls and delegated jobs never pause.
func (j *job) awaitPause(ctx context.Context, want bool) error {
	for {
		busy, tasksChanged := j.a.tasks.paused()
		s, _, changed := j.progress.Watch()
		q := j.request()
		awaited := await.Closed(j.claimed) && q.Served() && !s.Done() || j.isDelegated()
		if want == (busy && !awaited && !q.FromContainerd()) {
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

// yieldToContainer delays background work on a lazily mounted image until containerd's container has started.
func (j *job) yieldToContainer(ctx context.Context) error {
	p, q := j.session.Plan, j.request()
	unindexed := slices.ContainsFunc(p.Layers, func(n int) bool { return p.Spec.Blobs[n].Ztoc == "" })
	if !q.FromContainerd() || unindexed || q.NoMount || q.Ready != control.Mounted {
		return nil
	}
	if _, err := j.until(ctx, control.HostState.Done); err != nil {
		return err
	}
	return await.Sleep(ctx, startupGrace)
}
