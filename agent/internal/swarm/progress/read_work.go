package progress

import (
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/internal/interval"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	minExplainedReads = time.Second // the shortest wait of reads for which reports name a source
	keptReadPeriods   = 256
)

// A period is in nanoseconds since Tracker.Began.
type period = ztoc.Range

// readWork separates what may have delayed reads from the rest of a download.
type readWork struct {
	periods       []period      // the first and the latest in which reads have waited; a pause may be noticed only after their report
	pausedBetween time.Duration // during the other periods

	last control.Work  // the totals at the last report
	peer time.Duration // the part of last.Peer that may have overlapped reads
}

// addPeriod notes when reads have waited.
func (r *readWork) addPeriod(p period, pausedDuring func(period) time.Duration) {
	if n := len(r.periods); n > 0 && p.Start > r.periods[n-1].End && p.Start-r.periods[n-1].End < int64(time.Millisecond) {
		p.Start = r.periods[n-1].End // a mount reports a long wait in parts, which do not meet exactly
	}
	r.periods = interval.Union(append(r.periods, p))
	if len(r.periods) > keptReadPeriods {
		r.pausedBetween += pausedDuring(r.periods[control.MaxReadPeriods])
		r.periods = slices.Delete(r.periods, control.MaxReadPeriods, control.MaxReadPeriods+1)
	}
}

func (r *readWork) firstPeriods() (first []control.Phase) {
	for _, p := range r.periods[:min(len(r.periods), control.MaxReadPeriods)] {
		first = append(first, control.Phase{Start: time.Duration(p.Start), End: time.Duration(p.End)})
	}
	return first
}

// addTotals takes the totals, of which the reads can have overlapped only the latest time.
func (r *readWork) addTotals(totals control.Work, latest time.Duration) {
	r.peer += min(totals.Peer-r.last.Peer, latest)
	r.last = totals
}

// limit removes from a download's totals what cannot explain the waits of its reads.
func (r *readWork) limit(totals control.Work, reads time.Duration, pausedDuring func(period) time.Duration) control.Work {
	totals.Paused = r.pausedBetween
	for _, p := range r.periods {
		totals.Paused += pausedDuring(p)
	}
	if r.peer < reads/4 { // otherwise reports need the totals, to compare them with those of other nodes
		slowest := r.last.SlowestPeer
		slowest.Bytes, slowest.Waited = atSameRate(slowest.Bytes, slowest.Waited, r.peer)
		totals.Paced, totals.Peer = atSameRate(r.last.Paced, r.last.Peer, r.peer)
		totals.SlowestPeer = slowest
	}
	return totals
}

// atSameRate shortens a transfer to at most some time.
func atSameRate(bytes int64, took, most time.Duration) (int64, time.Duration) {
	if took <= most {
		return bytes, took
	}
	return int64(float64(bytes) * most.Seconds() / took.Seconds()), most
}
