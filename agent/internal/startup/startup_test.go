package startup

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestGraceEndsWhenTheProgramWaits(t *testing.T) {
	const roundTrip = 50 * time.Millisecond
	for misses, want := range map[int]time.Duration{0: Period, maxMisses - 1: Period, 3 * maxMisses: maxMisses * roundTrip} {
		synctest.Test(t, func(t *testing.T) {
			g, began := NewGrace(), time.Now()
			for i := range misses {
				time.AfterFunc(time.Duration(i+1)*roundTrip, g.Miss)
			}
			err := g.Wait(t.Context())
			if took := time.Since(began); err != nil || took != want {
				t.Errorf("with %d misses it lasts %v, want %v: %v", misses, took, want, err)
			}
			time.Sleep(Period)
		})
	}
}
