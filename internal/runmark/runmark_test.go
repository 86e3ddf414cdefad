package runmark

import (
	"strings"
	"testing"
	"time"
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

func FuzzBegan(f *testing.F) {
	f.Add("slurm-1+2/app@sha256", uint32(1_799_146_898), uint16(340))
	f.Fuzz(func(t *testing.T, run string, seconds uint32, milliseconds uint16) {
		BeganOf(run)
		want := time.Unix(int64(seconds), 0).Add(time.Duration(milliseconds) * time.Millisecond)
		if got, ok := BeganOf(run + Began(want) + Lazy + OriginRate(1)); !ok || !got.Equal(want) {
			t.Errorf("%v is read as %v", want, got)
		}
	})
}
