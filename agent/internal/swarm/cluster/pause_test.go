package cluster

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestPauseCountsOnceForAllSleepers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var m Measurements
		m.observe(time.Now().Add(-time.Second / 2))
		m.observe(time.Now().Add(-5 * time.Second))
		m.observe(time.Now().Add(-4 * time.Second))
		const s = time.Second
		for _, c := range []struct{ from, until, want time.Duration }{
			{-9 * s, 9 * s, 5 * s}, {-9 * s, -3 * s, 2 * s}, {-4 * s, -3 * s, s}, {-2 * s, 9 * s, 2 * s}, {-9 * s, -6 * s, 0}, {s, 2 * s, 0},
		} {
			if got := m.Paused(time.Now().Add(c.from), time.Now().Add(c.until)); got != c.want {
				t.Errorf("from %v until %v: got %v, want %v", c.from, c.until, got, c.want)
			}
		}
	})
}
