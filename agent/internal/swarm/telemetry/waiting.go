package telemetry

import (
	"sync"
	"time"
)

// Waiting adds up the time for which a node's jobs have waited for images. Starts that overlap count once.
type Waiting struct {
	mu      sync.Mutex
	active  int
	counted time.Time // starts are included in total up to this time
	total   time.Duration
}

// Begin notes that a job has been waiting since the given time.
func (w *Waiting) Begin(since time.Time) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.active == 0 && since.After(w.counted) {
		w.counted = since
	}
	w.active++
}

// End notes that a job has stopped waiting.
func (w *Waiting) End() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.advance()
	w.active--
}

// AddReads adds time that a mount's reads have waited.
func (w *Waiting) AddReads(d time.Duration) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.total += d
}

func (w *Waiting) advance() {
	if now := time.Now(); w.active > 0 {
		w.total, w.counted = w.total+now.Sub(w.counted), now
	}
}

func (w *Waiting) seconds() float64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.advance()
	return w.total.Seconds()
}
