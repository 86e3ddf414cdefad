package stopwatch

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

// The clock of this test is simulated.
func TestOverlapsCountOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var s Stopwatch
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		run := func(after, d time.Duration) {
			time.Sleep(after)
			s.Start()
			time.Sleep(d)
			s.Stop()
		}
		go run(time.Minute, 2*time.Second)
		go run(time.Minute+time.Second, 1500*time.Millisecond)
		go run(time.Hour, 750*time.Millisecond)
		go run(90*time.Minute, 50*time.Millisecond)
		time.AfterFunc(2*time.Hour, cancel)
		var reports []time.Duration
		rest := s.Watch(ctx, time.Second, func(added time.Duration) { reports = append(reports, added) })
		if !slices.Equal(reports, []time.Duration{time.Second, time.Second, 500 * time.Millisecond, 750 * time.Millisecond}) || rest != 50*time.Millisecond {
			t.Errorf("reported %v, and left %v", reports, rest)
		}
	})
}
