package lazyfs

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

func TestProfileGoesOnAfterPauses(t *testing.T) {
	for startup, want := range map[time.Duration][]int{0: {1}, 2 * time.Minute: {1, 2, 5}, time.Minute: {1, 2}} {
		synctest.Test(t, func(t *testing.T) {
			var reported []int
			s := &Server{inflated: newPool(0), compressed: newPool(0)}
			s.cfg.OnProfile = func(p Profile) { reported = append(reported, len(p.Ranges)) }
			s.cfg.setDefaults()
			s.cache.init(s.cfg)
			s.recorder.init(nil, startup)
			s.recorder.layers, s.recorder.sizes = make([]Layer, 1), []int64{1 << 30}
			go s.housekeeping(t.Context())
			began := time.Now()
			for i, second := range []time.Duration{0, 8, 119, 120, 121, 130} {
				time.Sleep(time.Until(began.Add(second * time.Second)))
				s.recorder.begin([]layerRange{{off: int64(i) << 20, n: 1}})
				s.recorder.done()
			}
			time.Sleep(time.Minute)
			synctest.Wait()
			if !slices.Equal(reported, want) || s.Recording() {
				t.Errorf("a startup of %v: profiles with %v reads, want %v; still recording: %v", startup, reported, want, s.Recording())
			}
		})
	}
}
