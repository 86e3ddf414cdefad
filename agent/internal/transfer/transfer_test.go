package transfer

import (
	"context"
	"io"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/internal/progress"
	"github.com/muster-hpc/muster/agent/internal/wiretest"
)

// Readers may hold up what is fetched ahead for half of the time, however often they, or a host that lies, say that they wait.
func TestThrottleLeavesHalfOfTheTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var w throttle
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		go func() {
			for tick := time.NewTicker(throttleTTL / 3); ctx.Err() == nil; {
				w.hold(time.Hour)
				select {
				case <-tick.C:
				case <-ctx.Done():
				}
			}
		}()
		const step = time.Millisecond
		var free, longest time.Duration
		for began := time.Now(); ctx.Err() == nil; free += step {
			w.wait(ctx, new(atomic.Bool))
			longest = max(longest, time.Since(began))
			time.Sleep(step)
			began = time.Now()
		}
		synctest.Wait()
		if free < 25*time.Second || longest > maxThrottle+throttlePoll {
			t.Errorf("in a minute bytes were taken for %v, and once not for %v", free, longest)
		}
	})
}

// Who waits no more says so, and nobody waits for him.
func TestThrottleEndsEarly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var w throttle
		began := time.Now()
		w.hold(throttleTTL)
		time.AfterFunc(throttleTTL/10, func() { w.hold(0) })
		w.wait(t.Context(), new(atomic.Bool))
		if took := time.Since(began); took < throttleTTL/10 || took > throttleTTL/10+throttlePoll {
			t.Errorf("waited for %v", took)
		}
	})
}

// TestWait: a host waits for a slow parent only while little comes from the others.
func TestWait(t *testing.T) {
	begin := time.Now()
	slow, quick := &parent{}, &parent{}
	d := &download{s: &Session{Job: Job{Progress: &progress.Tracker{Began: begin}}}, checked: begin, parents: map[int]*parent{0: slow, 1: quick}}
	for i := range 20 {
		if i < 10 || i >= 15 {
			quick.received.Add(1000)
		}
		d.chargeWait(begin.Add(time.Duration(i+1)*time.Second), slow.received.Load()+quick.received.Load())
	}
	if slow.waited != 5*time.Second || quick.waited != 20*time.Second {
		t.Errorf("%v for the slow one, %v for the other", slow.waited, quick.waited)
	}
}

func TestWire(t *testing.T) {
	wiretest.RPC(t, sampleRPC)
	wiretest.RPC(t, hashesRPC)
	wiretest.RPC(t, ancestryRPC)
}

func TestWindow(t *testing.T) {
	const far = 50 * time.Millisecond
	for name, tc := range map[string]struct {
		latency               time.Duration
		rate, run             int64
		seeds, requests, want int
	}{
		"nearby":       {time.Millisecond, 500e6, 8 << 20, 2, 8, 2},
		"distant":      {far, 60e6, 8 << 20, 2, 8, 6},
		"slow link":    {far, 2e6, 8 << 20, 2, 8, 2},
		"short runs":   {far, 2e6, 64 << 10, 2, 8, 6},
		"many seeds":   {far, 60e6, 8 << 20, 16, 8, 4},
		"few requests": {far, 60e6, 8 << 20, 2, 4, 3},
	} {
		var link fetch.Link
		for range 3 {
			link.Responded(tc.latency)
			link.Transferred(tc.rate, time.Second)
		}
		if got := window(&link, tc.run, tc.seeds, tc.requests); got != tc.want {
			t.Errorf("%s: %d requests in flight, want %d", name, got, tc.want)
		}
	}
	if got := window(new(fetch.Link), 64<<10, 2, 8); got != 6 {
		t.Errorf("short runs on an unmeasured link: %d requests in flight, want 6", got)
	}
}

// A steadyBody delivers so many bytes per second.
type steadyBody time.Duration

func (rate steadyBody) Read(p []byte) (int, error) {
	time.Sleep(time.Duration(len(p)) * time.Second / time.Duration(rate))
	return len(p), nil
}

func TestSlowHolderIsLeft(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		registry := func() float64 { return 2e6 }
		for rate, slow := range map[steadyBody]bool{1e6: true, 3e6: false} {
			b := &meteredBody{ReadCloser: io.NopCloser(rate), meter: new(rateMeter), needed: registry}
			if n, _ := io.CopyN(io.Discard, b, 30e6); slow && n > 4e6 || !slow && n != 30e6 || b.meter.below(registry) != slow {
				t.Errorf("took %d bytes from a holder with %d bytes/s", n, rate)
			}
			if time.Sleep(rateTTL); b.meter.below(registry) {
				t.Error("the holder gets no second chance")
			}
		}
	})
}

func TestKeepsUp(t *testing.T) {
	now := time.Now()
	p := &parent{began: now.Add(-10 * time.Second), advanced: now}
	p.received.Store(100e6)
	for registry, want := range map[float64]bool{0: false, 15e6: true, 60e6: false} {
		if p.keepsUp(now, registry) != want || p.keepsUp(now.Add(recently), registry/2) {
			t.Errorf("10 MB/s against a registry with %v bytes/s: want %v, and false once stalled", registry, want)
		}
	}
}
