package stopwatch

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestPauses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var p Pauses
		began := time.Now()
		p.Start()
		time.Sleep(time.Minute)
		p.Stop()
		time.Sleep(time.Minute)
		synctest.Wait()
		if p.timer != nil {
			t.Error("the timer runs without an activity")
		}
		p.Start()
		defer p.Stop()
		if got := p.Between(began, time.Now()); got != 0 {
			t.Errorf("a running process has paused for %v", got)
		}

		p.timer.Stop() // a suspended process handles no timers
		time.Sleep(12 * time.Second)
		if got := p.Between(began, time.Now()); got < 11500*time.Millisecond || got > 12*time.Second {
			t.Errorf("a pause of 12s was measured as %v", got)
		}
		if got := p.Between(time.Now().Add(-5*time.Second), time.Now().Add(-time.Second)); got != 4*time.Second {
			t.Errorf("4s of the pause were measured as %v", got)
		}
	})
}
