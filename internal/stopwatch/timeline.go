package stopwatch

import (
	"slices"
	"sync"
	"time"
)

const (
	// timelineStep is the resolution of a Timeline.
	timelineStep = 100 * time.Millisecond
	// keptReadings covers at least the last three minutes.
	keptReadings = 2048
)

// A Timeline is a Stopwatch that also knows when it has recently run. The zero value is ready for concurrent use.
type Timeline struct {
	watch Stopwatch

	mu       sync.Mutex
	readings []reading // in order; between two of them, the watch is taken to have run evenly
	latest   reading   // of the last Start or Stop
}

type reading struct {
	at      time.Time
	elapsed time.Duration
}

// Start notes that an activity begins.
func (t *Timeline) Start() {
	t.read()
	t.watch.Start()
}

// Stop notes that an activity has ended.
func (t *Timeline) Stop() {
	t.watch.Stop()
	t.read()
}

// Elapsed returns how long the stopwatch has run until now.
func (t *Timeline) Elapsed() time.Duration { return t.watch.Elapsed() }

// read keeps enough readings that any two neighbours are at most timelineStep apart, or have no Start or Stop between them.
func (t *Timeline) read() {
	t.mu.Lock()
	defer t.mu.Unlock()
	now := reading{time.Now(), t.watch.Elapsed()}
	switch n := len(t.readings); {
	case n == 0:
		t.readings = []reading{now}
	case now.at.Sub(t.readings[n-1].at) > timelineStep && t.latest != t.readings[n-1]:
		t.readings = append(t.readings[max(0, n+1-keptReadings):], t.latest)
	}
	t.latest = now
}

// Between returns for how much of a period the stopwatch has run. It omits what is older than its readings.
func (t *Timeline) Between(from, until time.Time) time.Duration {
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(t.readings) == 0 {
		return 0
	}
	all := append(t.readings, t.latest, reading{time.Now(), t.watch.Elapsed()}) // t.mu also guards the spare capacity
	return max(0, elapsedAt(all, until)-elapsedAt(all, from))
}

func elapsedAt(readings []reading, at time.Time) time.Duration {
	i, _ := slices.BinarySearchFunc(readings, at, func(r reading, at time.Time) int { return r.at.Compare(at) })
	if i == 0 || i == len(readings) {
		return readings[max(i-1, 0)].elapsed
	}
	before, after := readings[i-1], readings[i]
	share := float64(at.Sub(before.at)) / float64(after.at.Sub(before.at))
	return before.elapsed + time.Duration(share*float64(after.elapsed-before.elapsed))
}
