package runmark

import (
	"strings"
	"testing"
)

func FuzzOriginRate(f *testing.F) {
	f.Add("job/1@20270102", uint32(2_500_000))
	f.Add("+origin=-1", uint32(0))
	f.Fuzz(func(t *testing.T, run string, rate uint32) {
		if got := OriginRateOf(run); got < 0 || got > 1<<50 {
			t.Errorf("%q has the rate %g", run, got)
		}
		if got := OriginRateOf(run + OriginRate(float64(rate))); got != float64(rate) && !strings.Contains(run, "+") {
			t.Errorf("%d is read as %g", rate, got)
		}
	})
}
