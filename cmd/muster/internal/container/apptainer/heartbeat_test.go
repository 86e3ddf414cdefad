package apptainer

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestHeartbeatFromAnotherClock(t *testing.T) {
	for _, skew := range []time.Duration{-time.Hour, -stallTimeout, 0, time.Hour} {
		synctest.Test(t, func(t *testing.T) {
			m := &monitor{now: time.Now, seen: map[string]observation{}}
			expect := func(attempt string, stamp time.Time, want bool) {
				t.Helper()
				if m.hasStopped(attempt, stamp) != want {
					t.Errorf("with a skew of %v, the %s attempt should count as stopped: %v", skew, attempt, want)
				}
			}
			expect("released", released, true)
			var stamp time.Time
			yesterday := time.Now().AddDate(0, 0, -1)
			for age := time.Duration(0); age < 2*stallTimeout; age += heartbeat {
				stamp = time.Now().Add(skew)
				expect("live", stamp, false)
				expect("killed", yesterday, age >= confirmTimeout)
				time.Sleep(heartbeat)
			}
			time.Sleep(stallTimeout / 2)
			expect("live", stamp, false)
			time.Sleep(stallTimeout / 2)
			expect("live", stamp, true)
		})
	}
}
