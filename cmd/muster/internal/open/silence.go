package open

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/internal/stopwatch"
)

// maxRetryPause is the longest time after a failed request in which the next one is taken to repeat it. Package fetch
// pauses for up to 7.5 s.
const maxRetryPause = 8 * time.Second

// An originSilence measures from an image's fetch events for how long requested data did not arrive.
type originSilence struct {
	stopwatch.Silence

	mu           sync.Mutex
	open         int
	waitingSince time.Time // of the open requests, and of the failed ones that they repeat
	failedAt     time.Time // zero if data has arrived since
}

func (s *originSilence) observe(e fetch.Event) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch e.Kind {
	case fetch.Started:
		if s.open == 0 && time.Since(s.failedAt) > maxRetryPause {
			s.waitingSince = time.Now()
		}
		s.open++
	case fetch.Arrived:
		s.End(s.waitingSince)
		s.failedAt = time.Time{}
	case fetch.Ended:
		s.open--
		switch isCancelled := errors.Is(e.Err, context.Canceled); {
		case e.Err != nil && !isCancelled:
			s.failedAt = time.Now()
		case isCancelled && s.open == 0: // nobody waits any longer
			s.failedAt = time.Time{}
		}
	}
}
