package progress

import (
	"time"

	"github.com/muster-hpc/muster/agent/control"
)

// minExplainedReads is the shortest wait of reads for which reports name a source.
const minExplainedReads = time.Second

// readWork separates what may have delayed reads from the rest of a download. It is sampled only when reads report a wait, so it counts as
// much of a pause, or of a wait for peers, as can have overlapped them.
type readWork struct {
	last         control.Work  // the totals at the last report
	paused, peer time.Duration // the parts of those totals that may have overlapped reads
	unclaimed    time.Duration // the part of a pause that later waits may still have overlapped
}

// add takes the totals after reads have waited for some time, until a while ago.
func (r *readWork) add(totals control.Work, waited, ago time.Duration) {
	// A pause holds up the reports of several waits, which then arrive together.
	pause := r.unclaimed + max(totals.Paused-r.last.Paused, 0)
	overlap := min(max(pause-ago, 0), waited)
	r.paused, r.unclaimed = r.paused+overlap, min(pause-overlap, ago)
	r.peer += min(totals.Peer-r.last.Peer, waited+ago)
	r.last = totals
}

// limit removes from a download's totals what cannot explain the waits of its reads.
func (r *readWork) limit(totals control.Work, reads time.Duration) control.Work {
	if reads < minExplainedReads { // the node may still have delayed the others
		return totals
	}
	totals.Paused = r.paused
	if r.peer < reads/4 { // otherwise reports need the totals, to compare them with those of other nodes
		totals.Peer, totals.Paced, totals.SlowestPeer = r.peer, r.last.Paced, r.last.SlowestPeer
		totals.SlowestPeer.Waited = min(totals.SlowestPeer.Waited, r.peer)
	}
	return totals
}
