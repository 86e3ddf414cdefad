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
		if got := m.Paused(); got != 5*time.Second {
			t.Errorf("got %v, want 5s", got)
		}
	})
}
