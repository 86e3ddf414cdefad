package policy

import (
	"iter"
	"math/bits"
	"time"

	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	minRuns  = 2 // in flight per seed: one being received, one being requested
	fewSeeds = 4 // with fewer, both are received at once: one connection rarely fills the link

	leaseHolders = 8 // see SeedRenewals

	maxJobRuns       = 64        // in flight on all seeds together
	bytesPerExtraRun = 512 << 10 // of one response's bandwidth-delay product
	shortRun         = 1 << 20   // bytes of a run that costs mostly latency
	shortRuns        = 12        // of those in flight per seed, at first
	runOverlap       = 1 << 20   // bytes left of a run when the next is requested, to hide the registry's latency
)

// A Link is what a node has measured of a registry.
type Link struct {
	Near      bool  // its latency is known, and not worth hiding
	RoundTrip int64 // the bandwidth-delay product of one response in bytes; 0 if it is near or unmeasured
	Ramp      int   // Ramp.Requests if somebody waits for the download, and otherwise 0
}

// Distant reports whether a miss costs mostly latency. An idle link then does not shorten it, but fetching its
// surroundings saves later ones.
func (l Link) Distant() bool { return l.RoundTrip >= ztoc.PieceSize }

// Window is how many runs of a length a seed requests at once, of the job's limit. A nearby registry or a slow link
// needs few, and layers then arrive in the order in which they are decompressed and hashed. More requests lower the
// rate of each once the link is full, which shrinks the window again.
func (l Link) Window(run int64, seeds, requests int) int {
	most := max(minRuns, min(requests-requests/4, maxJobRuns/seeds)) // a quarter is reserved for misses
	if run <= shortRun && !l.Near {
		return min(most, max(l.Ramp, shortRuns))
	}
	return min(most, max(l.Ramp, minRuns+int(l.RoundTrip/bytesPerExtraRun)))
}

// Lead returns the part of a run that must have arrived before the next one is requested. It may be empty.
func Lead(run ztoc.Range, seeds, window int) ztoc.Range {
	if seeds < fewSeeds || window > minRuns {
		return ztoc.Range{}
	}
	return ztoc.Range{Start: run.Start, End: max(run.Start, run.End-runOverlap)}
}

// IsAhead reports whether a seed should wait before it requests what a program reads lead bytes after the first missing range. Shares are
// dealt by offset, so one seed may have all of the beginning. The others stay within half a second's data, during the first seconds only.
func IsAhead(lead, received int64, elapsed time.Duration) bool {
	perSecond := float64(received) / max(elapsed, time.Millisecond).Seconds()
	return elapsed < orderedStart && lead > max(planner.DefaultRun, int64(perSecond))/2
}

// StartupWait is how long a seed leaves the links to the others after its own share of the startup working set. Their
// shares are equal, but the registry may serve them in turn.
func StartupWait(took time.Duration, seeds int) time.Duration {
	return min(took*time.Duration(seeds)+StartupSlack, maxStartupWait)
}

// RepairWait is how long a node waits for a verified copy of a layer before it rebuilds the layer itself. The number of
// nodes doubles with each turn, so the registry is not flooded when those of a lower rank fail.
func RepairWait(size int64, rank int) time.Duration {
	return (repairTurn + 3*hashTime(size)) * time.Duration(bits.Len(uint(rank)))
}

// SeedRenewals returns when a node first renews its lease on a seed outside the job, and at what interval. The first few
// nodes keep the lease alive; the others renew in turn, and matter only if those have finished or failed.
func SeedRenewals(node, nodes int) (first, every time.Duration) {
	if node < leaseHolders {
		return 0, SeedLeaseRenewal
	}
	every = max(SeedLeaseRenewal, time.Duration(nodes)*time.Second/seedLeaseRate)
	return every * time.Duration(node) / time.Duration(nodes), every
}

// BusyPauses yields the pauses between requests to a busy peer, without end.
func BusyPauses() iter.Seq[time.Duration] {
	return func(yield func(time.Duration) bool) {
		for pause := MinBusyPause; yield(pause); {
			pause = min(2*pause, MaxBusyPause)
		}
	}
}
