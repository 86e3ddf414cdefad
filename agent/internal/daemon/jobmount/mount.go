package jobmount

import (
	"cmp"
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/daemon/mounts"
	"github.com/muster-hpc/muster/agent/internal/swarm"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/ztoc"
)

// A Mount is the swarm.Consumer of one job. It mounts nothing if the request does not ask for that.
type Mount struct {
	*mounts.Mount
	table   *Table
	job     *swarm.Job
	adopted bool // from an earlier job or agent
	failed  atomic.Bool

	saving    *sync.Mutex // held while the record is written or removed; shared with a job that this one replaces
	hasRecord atomic.Bool // whether the record exists and is this job's
}

// Of returns the Mount of a job.
func Of(j *swarm.Job) *Mount { return j.Consumer.(*Mount) }

// Failed reports whether the image was ready, but mounting it has failed.
func (m *Mount) Failed() bool { return m.failed.Load() }

// Inherit implements swarm.Consumer.
func (m *Mount) Inherit(from swarm.Consumer) {
	old := from.(*Mount)
	m.saving = old.saving
	m.adopt(old.Identity())
}

// Forget implements swarm.Consumer.
func (m *Mount) Forget() {
	m.hasRecord.Store(false) // the next job with this ID may write or remove it
	m.Mount.Forget()
}

func (m *Mount) adopt(id mounts.Identity, reuseKey string) {
	m.adopted = true
	m.hasRecord.Store(true)
	m.Adopt(id, reuseKey)
}

// Begin implements swarm.Consumer.
func (m *Mount) Begin(ctx context.Context) (end func()) {
	if m.job.Request().Job == resolve.ContainerdJob && m.wanted() { // it never reuses an idle mount
		m.Mount.Prepare()
	}
	m.recoverSecret(ctx)
	return m.Unprepare
}

func (m *Mount) wanted() bool {
	return m.job.Owned() && !m.job.Request().NoMount && m.table.Root != ""
}

// Prepare starts the mount's processes while the last index is being built, which all nodes are waiting for.
func (m *Mount) Prepare(ctx context.Context) {
	p := m.job.Session.Plan
	if n := p.LargestUnindexed(); n >= 0 && m.job.Session.Blobs[n].Wait(ctx, ztoc.Range{End: p.Spec.Blobs[n].Size / 2}) == nil &&
		m.wanted() && !m.table.HasIdle(m.job.Request().UID, p.Digests) {
		m.Mount.Prepare()
	}
}

func (m *Mount) spec(img origin.Image) mounts.Spec {
	q := m.job.Request()
	return mounts.Spec{
		Image: img, Platform: q.Platform, Layers: q.Layers, UID: q.UID, GID: q.GID, Alone: len(q.Hosts) == 1,
		// containerd relies on stable paths, and another job's mount may have bind mounts.
		Reusable: q.Job != resolve.ContainerdJob && !q.OwnFiles,
		Raw:      q.FromContainerd(), // other images build on its snapshots
	}
}

// Deliver mounts the image, or takes over an idle mount of it.
func (m *Mount) Deliver(ctx context.Context, img origin.Image) error {
	if !m.wanted() {
		return nil
	}
	began, spec := time.Now(), m.spec(img)
	resumed := m.job.Progress.State().Mount != ""
	if resumed || !m.Claim(ctx, spec, m.saveRecord) {
		if err := m.Start(ctx, spec); err != nil {
			m.failed.Store(ctx.Err() == nil)
			if !resumed {
				m.removeRecord()
			}
			return err
		}
	}
	if resumed {
		m.OwnerChanged()
	}
	m.bindRawFiles(ctx)
	dir := m.Dir()
	m.job.Progress.Update(func(s *control.HostState) { s.Mount, s.Start = dir, cmp.Or(s.Start, control.StartGuess) })
	m.job.Progress.Event(control.PartMount, time.Since(began))
	return nil
}

// bindRawFiles takes the complete raw files out of FUSE. Only the job's user can enter the mount.
func (m *Mount) bindRawFiles(ctx context.Context) {
	// containerd mounts overlays, which do not show them. Files that stand in for a node's own must keep their modes.
	if q := m.job.Request(); q.FromContainerd() || q.OwnFiles || q.IsLargeFiles() {
		return
	}
	if err := image.BindRawFiles(ctx, m.table.Store, m.Dir(), m.job.RawFiles()); err != nil {
		m.table.Log.Info("cannot bind-mount cached files; they are read through FUSE", "job", m.job.ID, "cause", err)
	}
}

// Complete implements swarm.Consumer.
func (m *Mount) Complete(ctx context.Context) {
	if s := m.job.Progress.State(); s.Mount != "" && !s.Done() { // a running program would see its files change
		m.bindRawFiles(ctx)
	}
}

// Lost implements swarm.Consumer.
func (m *Mount) Lost() bool {
	dir := m.job.Progress.State().Mount
	return dir != "" && !mounts.IsAlive(dir)
}

// Release unmounts the image and removes the job's record. Only a mount that has all its files stays as an idle one.
func (m *Mount) Release(keepIdle bool) (busy bool, err error) {
	var idle *mounts.Idle
	if s, q := m.job.Progress.State(), m.job.Request(); keepIdle && s.Phase == control.PhaseDone && hasAllFiles(s) && s.Mount != "" {
		idle = &mounts.Idle{Job: q.Job, UID: q.UID, Layers: m.job.Plan().Digests}
	}
	busy, err = m.Remove(idle)
	if err == nil {
		m.removeRecord()
	}
	return busy, err
}

func hasAllFiles(s control.HostState) bool { return s.Ready == control.Complete || s.Local }
