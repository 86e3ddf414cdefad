// Package jobmount mounts the images of a swarm's jobs, and keeps what a restarted agent needs to adopt those mounts.
package jobmount

import (
	"cmp"
	"context"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/daemon/mounts"
	"github.com/muster-hpc/muster/agent/internal/swarm"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/ztoc"
)

// Credentials looks up a user's credentials for an image of a job.
type Credentials = func(ctx context.Context, job, image string, uid, gid uint32) map[string]string

// A Table is the swarm.Owner of the daemon.
type Table struct {
	*mounts.Table
	swarm       *swarm.Swarm
	handover    *handover
	credentials Credentials // for jobs that the previous agent left without any; may be nil
}

// NewTable returns the mounts of a swarm's jobs.
func NewTable(sw *swarm.Swarm, o mounts.Options, credentials Credentials) *Table {
	return &Table{Table: mounts.NewTable(sw.Context(), o), swarm: sw, handover: &handover{socket: o.Socket}, credentials: credentials}
}

// Attach implements swarm.Owner.
func (t *Table) Attach(j *swarm.Job) swarm.Consumer {
	return &Mount{Mount: t.Add(j.ID), table: t, job: j, saving: new(sync.Mutex)}
}

// Unscheduled implements swarm.Owner.
func (*Table) Unscheduled(q resolve.Request) bool { return q.FromContainerd() }

// Close waits for the idle mounts to be removed, once the swarm has stopped. Those of jobs stay.
func (t *Table) Close() {
	t.Table.Close()
	_ = os.Remove(t.recordDirs()[0]) // succeeds if no job is left
}

// JobOf finds the job to which a mount's request belongs. A reused mount still sends the ID of its first job. The digest d is empty if
// the request is not about a blob.
func (t *Table) JobOf(id string, d ztoc.Digest) *swarm.Job {
	for _, j := range t.swarm.Jobs() {
		if m, _ := Of(j).Identity(); m.Job == id && j.ID != id {
			// Also accept a job without a plan, because the plan is nil just after a restart.
			if p := j.Plan(); p == nil || d == "" || p.Number(d) >= 0 {
				return j
			}
		}
	}
	return t.swarm.Job(id)
}

// Squashfs also mounts an image of the caller's job as a single file, until the job ends.
func (t *Table) Squashfs(ctx context.Context, c control.Caller, q control.SquashfsRequest) (r control.SquashfsReply, err error) {
	ref, err := origin.ParseReference(q.Image)
	if err != nil {
		return r, err
	}
	for _, j := range t.swarm.JobsOf(q.Job, int64(c.UID)) {
		s := j.Progress.State()
		if j.Request().Image != ref.String() || s.Mount == "" {
			continue
		}
		if s.Phase == control.PhaseFailed {
			return r, &control.Error{Text: s.Error, Code: max(s.Code, control.CodeOther)}
		}
		img, err := j.LoadImage(ctx) // until then, a job that was restored after a restart has no session
		if err = cmp.Or(err, context.Cause(j.Context())); err != nil {
			return r, err
		}
		j.Session.SelectExact(false) // the kernel reads the file across tar headers, which donors lack
		r.Path, err = Of(j).Squashfs(ctx, Of(j).spec(img))
		return r, err
	}
	return r, control.Errorf(control.CodeNotFound, "image %s is not mounted on node %s for job %s", ref, t.swarm.Node.Name, q.Job)
}

// lostInterval is how often WatchLost checks the mounts.
const lostInterval = 30 * time.Second

// WatchLost calls EndLost regularly while a scheduler's jobs have images here, until ctx ends.
func (t *Table) WatchLost(ctx context.Context) {
	for await.Sleep(ctx, lostInterval) == nil {
		if slices.ContainsFunc(t.swarm.Jobs(), func(j *swarm.Job) bool { return j.Request().Here }) {
			t.EndLost()
		}
	}
}

// EndLost ends jobs whose epilog timed out on the agent and unmounted the image itself. The node would stay busy forever.
func (t *Table) EndLost() {
	for _, j := range t.swarm.Jobs() {
		s, name := j.Progress.State(), j.Request().Job
		if s.Phase != control.PhaseDone || s.Mount == "" || mounts.IsMounted(s.Mount) || j.Context().Err() != nil {
			continue
		}
		err := t.swarm.End(j)
		t.Log.Warn("a job ended without notifying this agent", "job", j.ID, "cause", err)
		if !slices.ContainsFunc(t.swarm.JobsOf(name, -1), func(other *swarm.Job) bool { return mounts.IsMounted(Of(other).Dir()) }) {
			t.swarm.Tasks.Set(name, false)
		}
	}
}
