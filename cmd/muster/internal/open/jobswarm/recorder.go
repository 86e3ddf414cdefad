package jobswarm

import (
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/lifecycle"
)

// A Recorder keeps a node's records in the History up to date, because the scheduler may kill the process at any time.
type Recorder struct {
	Launch launch.Launch
	// Records returns the current records. It is given the time that the Recorder has been told of.
	Records func(readWait time.Duration) []control.Record

	mu            sync.Mutex // It is held while saving.
	waited, saved time.Duration
}

// Save writes the records.
func (r *Recorder) Save() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.saved = r.waited
	saveRecords(r.Launch, r.Records(r.waited))
}

// ReadWait notes that reads have waited. All of a job's nodes write to one file server, so it saves the records only when
// the total has grown by a second and by a tenth. A file server that is down delays it only briefly, because the end of a
// mount waits for it.
func (r *Recorder) ReadWait(added time.Duration) { lifecycle.WaitBriefly(func() { r.add(added) }) }

func (r *Recorder) add(added time.Duration) {
	r.mu.Lock()
	r.waited += added
	isDue := r.waited-r.saved >= max(time.Second, r.saved/10)
	r.mu.Unlock()
	if isDue {
		r.Save()
	}
}
