package memo

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
)

func TestFlight(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var g Flight[string, int]
		calls := 0
		f := func() (int, time.Duration, error) { calls++; time.Sleep(time.Second); return calls, time.Minute, nil }
		cancelled, cancel := context.WithCancel(t.Context())
		cancel()
		if _, err := g.Do(cancelled, "k", f); err == nil {
			t.Error("a cancelled caller waited")
		}
		for _, want := range []int{1, 1, 2} { // joined, cached, expired
			if got, err := g.Do(t.Context(), "k", f); got != want || err != nil {
				t.Errorf("got %d, %v; want %d", got, err, want)
			}
			time.Sleep(40 * time.Second)
		}
		g.Close()
		if _, err := g.Do(t.Context(), "other", f); err == nil {
			t.Error("a call started after Close")
		}
	})
}
