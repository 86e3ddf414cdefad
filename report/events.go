package report

import (
	"math"
	"slices"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/costmodel"
	"github.com/muster-hpc/muster/internal/runmark"
)

// A Site is where events are from: what a report does not know.
type Site struct {
	Experiment string // what these jobs have in common: a cluster, a season
	Instance   string // type of the hosts
}

// Events are the hosts that got ready, in the columns of the study: pull_s is a host's own waiting, for the readiness that the strategy
// names and then in reads, less Host.Overlap. new_bytes is what it did not have when the job asked.
func Events(r *Report, s Site) (events []costmodel.Event) {
	if r.Size == 0 && r.Asked != podsRunning { // only a wait or a note was recorded
		return nil
	}
	strategy := "muster-" + string(r.Asked)
	if r.isPull {
		strategy = "muster-" + control.PartPull
	}
	run := r.Stage + runmark.Began(r.Began)
	switch {
	case r.wasDisrupted:
		run += runmark.Disrupted
	case slices.ContainsFunc(r.Hosts, func(h Host) bool { return h.Bytes.Peer > r.Bytes.Origin*3/2 }):
		run += runmark.FromPeers
	case r.isUnindexed:
		run += runmark.NoIndex
	case r.isLazy && r.waitedForData && r.originRate == 0: // its time is neither a mount's nor a download's
		run += runmark.Disrupted
	case r.waitedForData && r.originRate == 0:
		run += runmark.Whole
	default:
		if r.isLazy {
			run += runmark.Lazy
		}
		if r.originRate > 0 {
			run += runmark.OriginRate(r.originRate)
		}
	}
	for _, h := range r.done() {
		if h.Took == 0 && h.ReadWait == 0 { // nobody has waited here, which a fit would take for a warm start
			continue
		}
		fresh := max(0, r.Size-h.Bytes.Store-h.Prefetched)
		share, concurrent := h.StartWait-h.laterSteps+h.ReadWait-h.Overlap, 0
		if h.Overlap > share/10 {
			share = max(share, 0.001) // an event needs a duration
			concurrent = 1 + max(1, int(math.Round(h.Overlap/share)))
		}
		events = append(events, costmodel.Event{
			Run: run, Experiment: s.Experiment, Strategy: strategy, Image: r.Image,
			Content: costmodel.ContentApp, TotalBytes: float64(r.Size), NewBytes: float64(fresh), Layers: float64(r.Layers), ClusterNodes: r.Nodes,
			InstanceType: s.Instance, Node: h.Host, Start: h.Start, Pull: share, Suspect: fresh == 0, Concurrent: concurrent,
		})
	}
	return events
}
