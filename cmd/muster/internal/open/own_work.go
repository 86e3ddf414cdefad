package open

import (
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/cpuload"
	"github.com/muster-hpc/muster/internal/stopwatch"
)

// ownWork measures the disk, the CPUs and its own pauses while a process downloads an image by itself. Until begin is called, it reports no work.
type ownWork struct {
	cache      *store.Store
	began      time.Time
	cpu        cpuload.Sample
	pauses     stopwatch.Pauses        // active during the start and during requests
	readPauses atomic.Int64            // nanoseconds of pauses while reads waited
	written    atomic.Int64            // bytes
	readWrites atomic.Int64            // nanoseconds of writes while reads waited
	readsBusy  atomic.Pointer[float64] // the result of busy when reads last waited
}

// minBusySample is the shortest start for which the CPUs are sampled. Shorter ones get no cause.
const minBusySample = SlowStart / 2

// begin is called when the start begins, and endStart when it has ended.
func (w *ownWork) begin(cache *store.Store) {
	w.cache, w.began, w.cpu = cache, time.Now(), cpuload.Now()
	w.pauses.Start()
}

func (w *ownWork) endStart() { w.pauses.Stop() }

func (w *ownWork) observe(e fetch.Event) {
	switch e.Kind {
	case fetch.Started:
		w.pauses.Start()
	case fetch.Arrived:
		w.written.Add(e.Range.Len())
	case fetch.Ended:
		w.pauses.Stop()
	}
}

// ofStart returns the work of a start that has lasted until now, and has spent its first part resolving the image.
func (w *ownWork) ofStart(took, resolving time.Duration) control.Work {
	if w.cache == nil {
		return control.Work{}
	}
	work := control.Work{Write: w.writingInLast(took), Written: w.written.Load(), Paused: w.pausedInLast(took)}
	began := time.Now().Add(-took)
	work.PausedResolving = min(work.Paused, w.pauses.Between(began, began.Add(resolving)))
	if took >= minBusySample {
		work.Busy = w.busy()
	}
	return work
}

// addReadWait notes that reads have just waited.
func (w *ownWork) addReadWait(added time.Duration) {
	if w.cache != nil {
		w.readWrites.Add(int64(w.writingInLast(added)))
		w.readPauses.Add(int64(w.pausedInLast(added)))
		w.readsBusy.Store(new(w.busy()))
	}
}

func (w *ownWork) ofReads() control.Work {
	work := control.Work{Write: time.Duration(w.readWrites.Load()), Paused: time.Duration(w.readPauses.Load())}
	if busy := w.readsBusy.Load(); busy != nil {
		work.Busy = *busy
	}
	return work
}

func (w *ownWork) writingInLast(d time.Duration) time.Duration {
	return w.cache.WritingBetween(time.Now().Add(-d), time.Now())
}

// paused returns the time of all pauses.
func (w *ownWork) paused() time.Duration { return w.pausedInLast(time.Since(w.began)) }

func (w *ownWork) pausedInLast(d time.Duration) time.Duration {
	return w.pauses.Between(time.Now().Add(-d), time.Now())
}

// busy also considers the process's own cores, because a job may be limited to a few of an idle node.
func (w *ownWork) busy() float64 {
	load := cpuload.Now().Since(w.cpu)
	return max(load.Busy, load.Own)
}
