package open

import (
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/cpuload"
)

// ownWork measures the disk and the CPUs while a process downloads an image by itself. Until begin is called, it reports no work.
type ownWork struct {
	cache      *store.Store
	cpu        cpuload.Sample
	written    atomic.Int64            // bytes
	readWrites atomic.Int64            // nanoseconds of writes while reads waited
	readsBusy  atomic.Pointer[float64] // the result of busy when reads last waited
}

// minBusySample is the shortest start for which the CPUs are sampled. Shorter ones get no cause.
const minBusySample = SlowStart / 2

func (w *ownWork) begin(cache *store.Store) { w.cache, w.cpu = cache, cpuload.Now() }

// ofStart returns the work of a start that has lasted until now.
func (w *ownWork) ofStart(took time.Duration) control.Work {
	if w.cache == nil {
		return control.Work{}
	}
	work := control.Work{Write: w.writingInLast(took), Written: w.written.Load()}
	if took >= minBusySample {
		work.Busy = w.busy()
	}
	return work
}

// addReadWait notes that reads have just waited.
func (w *ownWork) addReadWait(added time.Duration) {
	if w.cache != nil {
		w.readWrites.Add(int64(w.writingInLast(added)))
		w.readsBusy.Store(new(w.busy()))
	}
}

func (w *ownWork) ofReads() control.Work {
	work := control.Work{Write: time.Duration(w.readWrites.Load())}
	if busy := w.readsBusy.Load(); busy != nil {
		work.Busy = *busy
	}
	return work
}

func (w *ownWork) writingInLast(d time.Duration) time.Duration {
	return w.cache.WritingBetween(time.Now().Add(-d), time.Now())
}

// busy also considers the process's own cores, because a job may be limited to a few of an idle node.
func (w *ownWork) busy() float64 {
	load := cpuload.Now().Since(w.cpu)
	return max(load.Busy, load.Own)
}
