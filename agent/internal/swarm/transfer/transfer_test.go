package transfer

import (
	"context"
	"io"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/progress"
	"github.com/muster-hpc/muster/agent/internal/swarm/wiretest"
)

// Readers may hold up what is fetched ahead for half of the time, however often they, or a host that lies, say that they wait.
func TestThrottleLeavesHalfOfTheTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var w throttle
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		go func() {
			for tick := time.NewTicker(policy.ThrottleTTL / 3); ctx.Err() == nil; {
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
		if free < 25*time.Second || longest > policy.MaxThrottle+policy.ThrottlePoll {
			t.Errorf("in a minute bytes were taken for %v, and once not for %v", free, longest)
		}
	})
}

// Who waits no more says so, and nobody waits for him.
func TestThrottleEndsEarly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var w throttle
		began := time.Now()
		w.hold(policy.ThrottleTTL)
		time.AfterFunc(policy.ThrottleTTL/10, func() { w.hold(0) })
		w.wait(t.Context(), new(atomic.Bool))
		if took := time.Since(began); took < policy.ThrottleTTL/10 || took > policy.ThrottleTTL/10+policy.ThrottlePoll {
			t.Errorf("waited for %v", took)
		}
	})
}

// TestWait: a host waits for a slow parent only while little comes from the others.
func TestWait(t *testing.T) {
	begin := time.Now()
	slow, quick := &parent{}, &parent{}
	d := &download{members: &members{Progress: &progress.Tracker{Began: begin}}, checked: begin, parents: map[int]*parent{0: slow, 1: quick}}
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
	wiretest.RPC(t, recheckRPC)
	wiretest.RPC(t, compareRPC)
	wiretest.RPC(t, ancestryRPC)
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
			b := &meteredBody{ReadCloser: io.NopCloser(rate), table: new(cluster.Measurements), needed: registry}
			below := func() bool { return b.table.Rate(b.route).Below(time.Now(), registry()) }
			if n, _ := io.CopyN(io.Discard, b, 30e6); slow && n > 4e6 || !slow && n != 30e6 || below() != slow {
				t.Errorf("took %d bytes from a holder with %d bytes/s", n, rate)
			}
			time.Sleep(policy.AvoidFor)
			if below() {
				t.Error("the holder gets no second chance")
			}
		}
	})
}
