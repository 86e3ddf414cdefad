package swarm

import (
	"fmt"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/memo"
	"github.com/muster-hpc/muster/agent/internal/swarm/progress"
	"github.com/muster-hpc/muster/internal/timeshare"
)

// ReadWait adds to the time that a job's reads have waited for data, for a mount that another process serves.
func (sw *Swarm) ReadWait(c control.Caller, q control.ReadWaitRequest) error {
	if j := sw.Job(q.Job); j != nil && !j.restored && (c.Root() || c.UID == j.Request().UID) {
		added := j.addReadWaits(q)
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
	periods := periodsOf(q)
	return sw.History.Update(q.Job, func(r *control.Record) error {
		if !c.Root() && int64(c.UID) != r.UID {
			return fmt.Errorf("%w: stage %s is another user's", control.ErrRefused, q.Job)
		}
		if isOutsideJobs(r.Job, len(r.Hosts)) && r.StartWait != nil && len(r.StartWait.Spans) == 0 {
			return nil
		}
		var account timeshare.Account
		for _, p := range periods {
			added := sw.savedReads.add(r, p)
			if added > 0 { // the part that was counted before is settled, unless another job has waited then too
				sw.Log.Waiting.Add(&account, min(p.Length, p.End.Sub(r.Began)), p.End)
			}
			r.Waits.Reads += added
		}
		if r.Share != nil {
			r.Share.Reads += sw.Log.Waiting.Share(&account, true)
		}
		return nil
	})
}

// ReadWait adds to the time that the job's reads have waited for data, for a mount that this process serves.
func (b Blobs) ReadWait(q control.ReadWaitRequest) (isDelivered bool) {
	b.Job.addReadWaits(q)
	return true
}

// addReadWaits returns the time that had not been reported before.
func (j *Job) addReadWaits(q control.ReadWaitRequest) (added time.Duration) {
	if !delaysAJob(j.Request()) {
		return 0
	}
	for _, p := range periodsOf(q) {
		added += j.Progress.AddReadWait(j.waiting, p.Length, p.End)
	}
	return added
}

// periodsOf returns a request's waits, within the limits of what a caller may claim.
func periodsOf(q control.ReadWaitRequest) (all []control.WaitPeriod) {
	now := time.Now()
	periods := []control.WaitPeriod{{End: now, Length: q.Added}}
	if q.Periods != nil {
		periods = *q.Periods
	}
	bounded := func(d time.Duration) time.Duration { return min(max(d, 0), progress.MaxWaited) }
	for _, p := range periods {
		all = append(all, control.WaitPeriod{End: now.Add(-bounded(now.Sub(p.End))), Length: bounded(p.Length)})
	}
	return all
}

// savedReads merges the read waits of stages that exist only as records, as after a restart. The zero value is ready to use.
type savedReads struct {
	mu      sync.Mutex
	byStage memo.Map[string, *timeshare.Union]
}

// add returns the part of a period that the record lacks.
func (s *savedReads) add(r *control.Record, p control.WaitPeriod) time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	key := fmt.Sprint(r.ID, " ", r.Began.UnixNano())
	reads, ok := s.byStage.Get(key)
	if !ok {
		reads = new(timeshare.Union)
	}
	s.byStage.Put(key, reads, time.Hour)
	end := p.End.Sub(r.Began)
	return reads.Add(max(0, end-p.Length), end)
}
