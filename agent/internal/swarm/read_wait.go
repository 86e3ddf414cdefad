package swarm

import (
	"fmt"
	"time"

	"github.com/muster-hpc/muster/agent/control"
)

// ReadWait records that the reads in another process's mount have waited.
func (sw *Swarm) ReadWait(c control.Caller, q control.ReadWaitRequest) error {
	added := max(q.Added, 0)
	if j := sw.Job(q.Job); j != nil && !j.restored && (c.Root() || c.UID == j.Request().UID) {
		j.Progress.ReadWait.Add(int64(added))
		// A shorter time comes from a mount that is ending, and the end of the job saves the record anyway.
		if added >= time.Second && j.Progress.Done() {
			j.saveHistory()
		}
		return nil
	}
	return sw.History.Update(q.Job, func(r *control.Record) error {
		if !c.Root() && int64(c.UID) != r.UID {
			return fmt.Errorf("%w: stage %s is another user's", control.ErrRefused, q.Job)
		}
		r.Waits.Reads += added
		return nil
	})
}

// ReadWait records that the reads in this process's mount have waited.
func (b Blobs) ReadWait(added time.Duration) { b.Job.Progress.ReadWait.Add(int64(added)) }
