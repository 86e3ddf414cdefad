package telemetry

import (
	"slices"
	"sync"
	"time"

	"github.com/muster-hpc/muster/internal/timeshare"
)

// keptSegments bounds the memory of Waiting. Waits are reported seconds after they began, so only the recent past is needed.
const keptSegments = 1024

// Waiting measures the time in which any of a node's jobs has waited for an image, and divides it among those that waited at once.
type Waiting struct {
	mu      sync.Mutex // also guards the callers' accounts
	ledger  timeshare.Ledger
	epoch   time.Time
	active  []*timeshare.Account
	counted time.Duration // the active waits are in the ledger up to this time
}

// Begin notes that a job has been waiting since the given time.
func (w *Waiting) Begin(a *timeshare.Account, since time.Time) {
	w.update(func() {
		w.ledger.Claim(since.Sub(w.epoch), w.counted, a)
		w.active = append(w.active, a)
	})
}

// End notes that a job has stopped waiting.
func (w *Waiting) End(a *timeshare.Account) {
	w.update(func() { w.active = slices.DeleteFunc(w.active, func(b *timeshare.Account) bool { return a == b }) })
}

// Add notes a wait that has ended.
func (w *Waiting) Add(a *timeshare.Account, d time.Duration, ended time.Time) {
	w.update(func() {
		end := min(w.counted, ended.Sub(w.epoch))
		w.ledger.Claim(end-d, end, a)
	})
}

// Share returns an account's part of the time. A final share is not reduced by waits that others report later.
func (w *Waiting) Share(a *timeshare.Account, final bool) (share time.Duration) {
	w.update(func() {
		if final {
			w.ledger.Settle(a)
		}
		share = a.Share()
	})
	return share
}

func (w *Waiting) seconds() (total float64) {
	w.update(func() { total = w.ledger.Total().Seconds() })
	return total
}

// update brings the ledger up to date, and calls f under the lock.
func (w *Waiting) update(f func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.epoch.IsZero() {
		w.epoch = time.Now()
	}
	now := time.Since(w.epoch)
	w.ledger.Claim(w.counted, now, w.active...)
	w.counted = now
	f()
	w.ledger.Trim(keptSegments)
}
