package costmodel

import (
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/internal/runmark"
)

// A download is the time in which a run of muster's reports fetched an image from its registry.
type download struct {
	run, image, registry string
	began                time.Time
	seconds, bytes       float64
	others               float64 // bytes of other images that the registry sent meanwhile
}

// contended returns the IDs of the reported runs that have shared their registry with downloads of other images, as the members of
// an array do.
func contended(events []Event) map[string]bool {
	byRun := map[string]*download{}
	for _, e := range events {
		began, isReported := runmark.BeganOf(e.Run)
		if !isReported || e.cached() || e.isFromPeers() {
			continue
		}
		if byRun[e.Run] == nil {
			byRun[e.Run] = &download{run: e.Run, image: e.Image, registry: Registry(e.Image), began: began}
		}
		d := byRun[e.Run]
		d.seconds, d.bytes = max(d.seconds, e.Start+e.Pull), max(d.bytes, e.NewBytes)
	}
	all := slices.SortedFunc(maps.Values(byRun), func(a, b *download) int { return a.began.Compare(b.began) })
	ids := map[string]bool{}
	for i, d := range all {
		for _, later := range all[i+1:] {
			overlap := min(d.seconds-later.began.Sub(d.began).Seconds(), later.seconds)
			if overlap <= 0 {
				break
			}
			if later.registry == d.registry && later.image != d.image {
				d.others += later.bytes * overlap / later.seconds
				later.others += d.bytes * overlap / d.seconds
			}
		}
		if d.others > d.bytes/4 {
			ids[d.run] = true
		}
	}
	return ids
}

// withoutContention drops the events of some runs, unless too few whole downloads for a fit would remain.
func withoutContention(events []Event, contended map[string]bool) []Event {
	alone := map[string]bool{}
	for _, e := range events {
		if !contended[e.Run] && !strings.Contains(e.Run, runmark.Lazy) {
			alone[e.Run] = true
		}
	}
	if len(alone) < fewestRuns {
		return events
	}
	return slices.DeleteFunc(events, func(e Event) bool { return contended[e.Run] })
}

// contentionNotes warn of a model that had to be fitted on contended runs.
func (m *Model) contentionNotes() []string {
	if m == nil || !slices.ContainsFunc(m.Runs, func(l learned) bool { return l.Load.IsContended }) {
		return nil
	}
	return []string{"The model's jobs downloaded at the same time, so its rates are one job's share of the registry. " +
		"A job by itself can be several times faster; fit three that ran alone."}
}
