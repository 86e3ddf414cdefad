package policy

import (
	"testing"
	"testing/synctest"
	"time"
)

// download feeds r for some time, over a link and with a limit per response in MB/s. It returns the requests that are open at the end.
func download(r *Ramp, d time.Duration, link, perResponse int64) int {
	open := func() int { return min(max(2, r.Requests()), 24) }
	for end := time.Now().Add(d); time.Now().Before(end); {
		time.Sleep(10 * time.Millisecond)
		r.Received(min(link, int64(open())*perResponse)*10_000, open())
	}
	return open()
}

func TestRampGrowsWhileThroughputDoes(t *testing.T) {
	for _, c := range []struct {
		link, perResponse int64
		want              int
	}{{1000, 10, 24}, {100, 10, 15}, {100, 1000, 3}} {
		synctest.Test(t, func(t *testing.T) {
			var r Ramp
			for _, d := range []time.Duration{2 * time.Second, time.Minute} {
				if got := download(&r, d, c.link, c.perResponse); got != c.want || r.BesideReaders() < c.want {
					t.Errorf("%+v: %d requests after %v", c, got, d)
				}
			}
		})
	}
}

func TestRampRetreatsAndRecovers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var r Ramp
		download(&r, time.Second, 1000, 1000) // a layer that a CDN has cached
		if got := download(&r, 10*time.Second, 80, 10); got != 12 {
			t.Errorf("%d requests after a fast beginning", got)
		}
		r.Retreat()
		if got := download(&r, 50*time.Second, 80, 10); got != 6 {
			t.Errorf("%d requests after a 429", got)
		}
		if got := download(&r, 20*time.Second, 80, 10); got != 12 {
			t.Errorf("%d requests a minute after a 429", got)
		}
		download(&r, 10*time.Second, 1000, 10)
		r.Retreat()
		if got := download(&r, time.Second, 1000, 10); got != 12 {
			t.Errorf("%d requests after a 429 at the limit of 24", got)
		}
	})
}

// The caller keeps at least six requests open, and two more for cache misses. They share 3 MB/s, and deliver their bursts together.
func TestRampStaysOnASlowLink(t *testing.T) {
	for _, burst := range []int64{16 << 10, 256 << 10} {
		synctest.Test(t, func(t *testing.T) {
			var r Ramp
			download(&r, time.Second, 3, 3)
			for end := time.Now().Add(10 * time.Minute); time.Now().Before(end); {
				open := max(6, r.Requests()) + 2
				time.Sleep(time.Duration(int64(open)*burst) * time.Second / 3e6)
				for range open {
					r.Received(burst, open)
				}
				if r.Requests() > 14 || r.BesideReaders() > 2 {
					t.Fatalf("bursts of %d bytes: %d requests", burst, r.Requests())
				}
			}
		})
	}
}
