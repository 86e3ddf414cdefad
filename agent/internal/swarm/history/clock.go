package history

import (
	"context"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/internal/hostpath"
	"github.com/muster-hpc/muster/peer"
)

const (
	drift        = 20e-6 // of a disciplined clock
	clockSamples = 4     // per node; the shortest round trip counts
	skewPeers    = 3     // enough to tell whose clock is wrong
)

var clockRPC = peer.Question[struct{}, Clock]{Name: "Clock"}

// A Clock is a reading of a node's clocks. The wall clock may be set between a job and its report, so records also
// carry the time since boot.
type Clock struct {
	Wall time.Time     `json:"wall"`
	Boot string        `json:"boot"` // the kernel's boot ID
	Up   time.Duration `json:"up"`
}

// Now reads the local clocks.
func Now() Clock {
	// Ignore the error: without a boot ID, clock alignment is skipped.
	boot, _ := hostpath.BootID()
	r := Clock{Wall: time.Now(), Boot: boot}
	var ts unix.Timespec
	if r.Wall == r.Wall.Round(0) { // only virtual time has no monotonic reading, and the kernel's clock does not follow it
		r.Up = time.Duration(r.Wall.UnixNano())
	} else if unix.ClockGettime(unix.CLOCK_BOOTTIME, &ts) == nil {
		r.Up = time.Duration(ts.Nano())
	}
	return r
}

// A sample is a peer's Clock, read at the local time at, plus or minus bound.
type sample struct {
	Clock
	at    time.Time
	bound time.Duration
}

func (h *History) sampleClock(ctx context.Context, host peer.Host) (best sample, err error) {
	for range clockSamples {
		sent := time.Now()
		r, err := peer.Ask(ctx, h.node.Client, host, clockRPC, struct{}{})
		if err != nil {
			return best, err
		}
		rtt := time.Since(sent)
		if best.at.IsZero() || rtt/2 < best.bound {
			best = sample{r, sent.Add(rtt / 2), rtt / 2}
		}
	}
	return best, nil
}

// align converts a record's start to the local clock. The error bound is negative if the peer has rebooted since.
func (s sample) align(r control.Record) (began time.Time, bound time.Duration) {
	if r.Boot == "" || r.Boot != s.Boot {
		return s.at.Add(r.Began.Sub(s.Wall)), -1
	}
	age := s.Up - r.Up
	return s.at.Add(-age), s.bound + time.Duration(drift*float64(age))
}

// Skew compares the local clock with those of a few peers.
func (h *History) Skew(ctx context.Context) (all []control.Clock) {
	ctx, cancel := context.WithTimeout(ctx, h.node.Timeout)
	defer cancel()
	for _, host := range h.node.Others(h.node.Members()) {
		if len(all) == skewPeers || ctx.Err() != nil {
			break
		}
		if s, err := h.sampleClock(ctx, host); err == nil {
			all = append(all, control.Clock{Host: host.Name, Ahead: s.Wall.Sub(s.at.Round(0))})
		}
	}
	return all
}
