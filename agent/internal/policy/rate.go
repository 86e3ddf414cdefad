package policy

import (
	"cmp"
	"time"

	"github.com/muster-hpc/muster/planner"
)

// A Rate is how fast a peer outside the job's trees has answered requests. The zero value is unmeasured.
type Rate struct {
	perSecond float64
	measured  time.Time

	bytes  int // since then
	waited time.Duration
}

// Add records a read, and reports whether enough has been recorded to Settle.
func (r *Rate) Add(bytes int, waited time.Duration) (due bool) {
	r.bytes += bytes
	r.waited += waited
	return r.waited >= rateWindow
}

// Settle turns the recorded reads into a measurement. Those of a starved node are discarded.
func (r *Rate) Settle(now time.Time, starved bool) {
	if r.waited < rateWindow {
		return
	}
	if !starved {
		r.perSecond, r.measured = float64(r.bytes)/r.waited.Seconds(), now
	}
	r.bytes, r.waited = 0, 0
}

// Below reports whether the peer has recently delivered less than so many bytes per second.
func (r Rate) Below(now time.Time, needed float64) bool {
	return now.Sub(r.measured) < AvoidFor && r.perSecond < needed
}

// Trickles reports whether registry requests that have delivered so many bytes, and waited so long together, take seconds for each piece.
// Leaving a parent then gains nothing: it probably waits for the same link, which a second download would slow down further.
func Trickles(bytes int64, waited time.Duration) bool {
	return bytes > 0 && waited >= rateWindow && float64(bytes) < trickleRate*waited.Seconds()
}

// A Need says how soon a range is needed, and how fast the registry would deliver it.
type Need struct {
	Bytes        int64
	Demand       bool    // a reader is waiting for it
	Startup      bool    // it belongs to the startup working set
	Background   bool    // nobody is waiting for the download
	OfFile       bool    // the source is a file system
	RegistryRate float64 // bytes per second of such a request; 0: unknown
}

// Urgent reports whether the range is exempt from a holder's budget.
func (n Need) Urgent() bool { return n.Demand || n.Startup }

// OfHolder is the rate at which a holder is preferred to the registry.
func (n Need) OfHolder() float64 {
	if n.OfFile {
		return n.OfPull()
	}
	return n.atLeast(cmp.Or(n.RegistryRate, assumedRegistryRate*min(1, float64(n.Bytes)/planner.DefaultRun)))
}

// OfPull is the rate at which an earlier pull is preferred to the registry. It is lower, as for a parent: a second
// pull would share the registry's link with the first.
func (n Need) OfPull() float64 {
	if n.OfFile { // the rate of one reader says nothing about that of a whole array
		return n.atLeast(planner.KeepUpRate)
	}
	return n.atLeast(cmp.Or(n.RegistryRate/2, planner.KeepUpRate))
}

func (n Need) atLeast(rate float64) float64 {
	if n.Background && !n.Urgent() {
		return minBackgroundRate
	}
	return rate
}
