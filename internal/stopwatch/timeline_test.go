package stopwatch

import (
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"
)

func TestTimelineKnowsWhenItRan(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		random := rand.New(rand.NewPCG(1, 2))
		someTime := func() time.Duration { return time.Millisecond << random.IntN(13) }
		var line Timeline
		var runs [][2]time.Duration
		began := time.Now()
		for range 500 {
			time.Sleep(someTime())
			start := time.Since(began)
			line.Start()
			time.Sleep(someTime())
			line.Stop()
			runs = append(runs, [2]time.Duration{start, time.Since(began)})
		}
		line.Start() // a run that has not ended
		runs = append(runs, [2]time.Duration{time.Since(began), time.Since(began) + time.Minute})
		time.Sleep(time.Minute)

		for range 1000 {
			from := time.Duration(random.Int64N(int64(time.Since(began))))
			until := from + someTime()
			var want time.Duration
			for _, run := range runs {
				want += max(0, min(run[1], until)-max(run[0], from))
			}
			if got := line.Between(began.Add(from), began.Add(until)); (got - want).Abs() > timelineStep/2 {
				t.Errorf("from %v until %v, it ran for %v, not %v", from, until, want, got)
			}
		}
	})
}

func TestTimelineForgetsOldRuns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var line Timeline
		for range 3 * keptReadings {
			line.Start()
			time.Sleep(time.Second)
			line.Stop()
			time.Sleep(time.Second)
		}
		if got := line.Between(time.Now().Add(-2*time.Minute), time.Now()); got != time.Minute || len(line.readings) > keptReadings {
			t.Errorf("%v in %d readings", got, len(line.readings))
		}
	})
}
