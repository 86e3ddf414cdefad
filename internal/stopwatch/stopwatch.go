// Package stopwatch measures the time during which at least one of several concurrent activities is going on.
package stopwatch

import (
	"context"
	"sync"
	"time"
)

// A Stopwatch runs while Start has been called more often than Stop. The zero value is ready for concurrent use.
type Stopwatch struct {
	mu      sync.Mutex
	active  int
	since   time.Time     // This is when the current run began.
	total   time.Duration // This is the elapsed time of all finished runs.
	started chan struct{} // The next Start closes this channel. It is nil unless Watch is waiting for a Start.
}

// Start notes that an activity begins.
func (s *Stopwatch) Start() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.active++
	if s.active == 1 {
		s.since = time.Now()
	}
	if s.started != nil {
		close(s.started)
		s.started = nil
	}
}

// Stop notes that an activity has ended.
func (s *Stopwatch) Stop() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.active--
	if s.active == 0 {
		s.total += time.Since(s.since)
	}
}

// Elapsed returns how long the stopwatch has run until now.
func (s *Stopwatch) Elapsed() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.active > 0 {
		return s.total + time.Since(s.since)
	}
	return s.total
}

// Watch calls report each time the elapsed time has grown by at least step, and passes it the increase. It reports a tenth of step as
// soon as the stopwatch has been idle for as long, so that the receiver knows about when the time passed. When ctx ends, Watch
// returns the time not yet reported. It sets no timers while the stopwatch is idle. Only one Watch may run at a time.
func (s *Stopwatch) Watch(ctx context.Context, step time.Duration, report func(added time.Duration)) (rest time.Duration) {
	var reported, before time.Duration
	for {
		// Call nextStart before Elapsed, so that a run cannot end unnoticed between the two calls.
		started := s.nextStart()
		added := s.Elapsed() - reported
		isWorthReporting, wasIdle := added >= step/10, added == before
		before = added
		isDue := added >= step || wasIdle
		switch {
		case ctx.Err() != nil:
			return added
		case isWorthReporting && isDue:
			report(added)
			reported, before = reported+added, 0
			continue
		case started != nil && !isWorthReporting:
			select {
			case <-started:
			case <-ctx.Done():
			}
		}
		select {
		case <-time.After(step / 10):
		case <-ctx.Done():
		}
	}
}

// nextStart returns a channel that the next Start closes, or nil if the stopwatch is running.
func (s *Stopwatch) nextStart() <-chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.active > 0 {
		return nil
	}
	s.started = make(chan struct{})
	return s.started
}
