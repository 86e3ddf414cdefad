package origin

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"
)

func TestWatchdogDoesNotCountAStallOfThisProcess(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := Optional(t.Context())
		defer cancel()
		// No timer fires while a process is stopped.
		timer := watchdogOf(ctx).timer
		timer.Stop()
		time.Sleep(time.Minute)
		timer.Reset(0)

		resumed := time.Now()
		<-ctx.Done()
		if waited := time.Since(resumed); waited != stallTimeout-2*watchdogTick || !errors.Is(context.Cause(ctx), ErrUnreachable) {
			t.Errorf("%v after the stall: %v", waited, context.Cause(ctx))
		}
	})
}

func TestOptionalTimeoutGrowsWithWhatItSaves(t *testing.T) {
	for saved, want := range map[int64]time.Duration{0: 2 * time.Second, 10e9: 26 * time.Second, 1 << 62: time.Minute} {
		synctest.Test(t, func(t *testing.T) {
			began := time.Now()
			ctx, cancel := OptionalFor(t.Context(), saved)
			defer cancel()
			<-ctx.Done()
			if got := time.Since(began).Round(time.Second); got != want || !GaveUp(ctx) {
				t.Errorf("%d bytes: waited %v, want %v", saved, got, want)
			}
		})
	}
}
