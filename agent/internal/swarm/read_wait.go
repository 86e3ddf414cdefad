package swarm

import (
	"fmt"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/internal/timeshare"
)

// ReadWait adds to the time that a job's reads have waited for data, for a mount that another process serves.
func (sw *Swarm) ReadWait(c control.Caller, q control.ReadWaitRequest) error {
	added := max(q.Added, 0)
	if j := sw.Job(q.Job); j != nil && !j.restored && (c.Root() || c.UID == j.Request().UID) {
		Blobs{Job: j}.ReadWait(added)
		if q.Mounting > 0 {
			j.AddMountWait(q.Mounting)
		}
		// Save the record only after each second of waiting. It is saved at the end of the job anyway.
		unsaved := time.Duration(j.unsavedReads.Add(int64(added)))
		if unsaved >= time.Second && j.Progress.Done() {
			j.unsavedReads.Store(0)
			j.saveHistory()
		}
		return nil
	}
	return sw.History.Update(q.Job, func(r *control.Record) error {
		if !c.Root() && int64(c.UID) != r.UID {
			return fmt.Errorf("%w: stage %s is another user's", control.ErrRefused, q.Job)
		}
		if isOutsideJobs(r.Job, len(r.Hosts)) && r.StartWait != nil && len(r.StartWait.Spans) == 0 {
			return nil
		}
		var account timeshare.Account
		sw.Log.Waiting.Add(&account, min(added, time.Since(r.Began)))
		r.Waits.Reads += added
		if r.Share != nil {
			r.Share.Reads += sw.Log.Waiting.Share(&account, true)
		}
		return nil
	})
}

// ReadWait adds to the time that the job's reads have waited for data, for a mount that this process serves.
func (b Blobs) ReadWait(added time.Duration) (isDelivered bool) {
	if delaysAJob(b.Job.Request()) {
		b.Job.Progress.AddReadWait(b.Job.waiting, added)
	}
	return true
}
