package stopwatch

import (
	"sync"
	"time"
)

// minSilence is more than a working server takes to respond.
const minSilence = 2 * time.Second

// A Silence adds up the long periods in which a server was waited for, and answered none of its concurrent requests. The zero value is ready
// to use.
type Silence struct {
	mu    sync.Mutex
	heard time.Time
	total time.Duration
}

// End notes that a request that has been waiting since some time has got data or an error.
func (s *Silence) End(waitingSince time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Now()
	if gap := min(now.Sub(waitingSince), now.Sub(s.heard)); gap >= minSilence {
		s.total += gap
	}
	s.heard = now
}

// Elapsed returns the sum of the periods that have ended.
func (s *Silence) Elapsed() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.total
}
