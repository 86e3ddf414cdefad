package jobswarm

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/lifecycle"
)

// A Recorder saves a node's records to the History. It saves them repeatedly, because the scheduler may kill the process at any time.
type Recorder struct {
	Launch launch.Launch
	// Records returns the current records. Its argument is the sum of the durations passed to ReadWait.
	Records func(readWait time.Duration) []control.Record
	// FromCaches, if not nil, is how many of the records' bytes from the origin were really read from the user's other caches.
	FromCaches *atomic.Int64
	// Checkpoint, if not nil, has the provisional record that Save replaces.
	Checkpoint *Checkpoint

	mu            sync.Mutex // mu guards the fields below, and is held while the records are saved.
	waited, saved time.Duration
	lastRead      time.Time
	hasSaved      bool
}

// Save writes the records.
func (r *Recorder) Save() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.saved = r.waited
	records := r.Records(r.waited)
	for i, c := range records {
		if bytes := &records[i].State.Bytes; r.FromCaches != nil {
			cached := min(r.FromCaches.Load(), bytes.Origin)
			bytes.Origin, bytes.Store = bytes.Origin-cached, bytes.Store+cached
			if cached > 0 && bytes.Origin == 0 {
				bytes.OriginRequests = 0
			}
		}
		if r.waited > 0 {
			records[i].Waits.Until = r.lastRead.Sub(c.Began) + r.Launch.Waited.Total() // see beginEarlier
		}
	}
	r.Checkpoint.save(r.Launch, records)
	r.hasSaved = r.hasSaved || len(records) > 0
}

// Finish brings the records up to date if they have been saved. Like ReadWait, it returns after a short timeout.
func (r *Recorder) Finish() {
	lifecycle.WaitBriefly(func() {
		r.mu.Lock()
		hasSaved := r.hasSaved
		r.mu.Unlock()
		if hasSaved {
			r.Save()
		}
	})
}

// ReadWait adds to the total time that reads have waited for data. It saves the records only if the total has grown by at least one second
// and at least 10% since the last save. This limits the load on the file server, which all nodes of the job write to.
//
// Unmounting waits for ReadWait, so ReadWait returns after a short timeout even if the file server is down.
func (r *Recorder) ReadWait(added time.Duration) { lifecycle.WaitBriefly(func() { r.add(added) }) }

func (r *Recorder) add(added time.Duration) {
	r.mu.Lock()
	r.waited, r.lastRead = r.waited+added, time.Now()
	isDue := r.waited-r.saved >= max(time.Second, r.saved/10)
	r.mu.Unlock()
	if isDue {
		r.Save()
	}
}
