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
	image, registry string
	began           time.Time
	seconds, bytes  float64
	others          float64 // bytes of other images that the registry sent meanwhile
}

// isContended reports whether d has shared its registry with other downloads, as the members of an array do.
func (d *download) isContended() bool { return d.others > d.bytes/4 }

// downloadsOf returns the downloads by their run's ID. It omits mounts that do not show how long theirs took.
func downloadsOf(events []Event) map[string]*download {
	byRun := map[string]*download{}
	for _, e := range events {
		began, isReported := runmark.BeganOf(e.Run)
		rate := runmark.OriginRateOf(e.Run)
		isWhole := e.Strategy == completeStart || strings.HasSuffix(e.Run, runmark.NoIndex) || strings.HasSuffix(e.Run, runmark.Whole)
		isTimed := isWhole || rate > 0
		if !isReported || !isTimed || e.cached() || e.isFromPeers() {
			continue
		}
		if byRun[e.Run] == nil {
			byRun[e.Run] = &download{image: e.Image, registry: Registry(e.Image), began: began}
		}
		d := byRun[e.Run]
		bytes := e.NewBytes
		if strings.Contains(e.Run, runmark.Lazy) { // the rest of its download may have ended with the job
			bytes = min(bytes, rate*e.Pull)
		}
		d.seconds, d.bytes = max(d.seconds, e.Start+e.Pull), max(d.bytes, bytes)
	}
	all := slices.SortedFunc(maps.Values(byRun), func(a, b *download) int { return a.began.Compare(b.began) })
	for i, d := range all {
		for _, later := range all[i+1:] {
			overlap := min(d.seconds-later.began.Sub(d.began).Seconds(), later.seconds)
			if overlap <= 0 {
				break
			}
			if later.image != d.image && later.registry == d.registry {
				d.others += later.bytes * overlap / later.seconds
				later.others += d.bytes * overlap / d.seconds
			}
		}
	}
	return byRun
}

// withoutContention drops each contended run for which enough uncontended ones can stand in: those that have waited for a whole image
// from its registry, of at least half its size.
func withoutContention(events []Event, downloads map[string]*download) []Event {
	sizes, counted := map[string][]float64{}, map[string]bool{}
	for _, e := range events {
		if d := downloads[e.Run]; d != nil && !d.isContended() && !counted[e.Run] && !strings.Contains(e.Run, runmark.Lazy) {
			sizes[d.registry], counted[e.Run] = append(sizes[d.registry], d.bytes), true
		}
	}
	for _, all := range sizes {
		slices.Sort(all)
	}
	return slices.DeleteFunc(events, func(e Event) bool {
		d := downloads[e.Run]
		if d == nil || !d.isContended() {
			return false
		}
		smaller, _ := slices.BinarySearch(sizes[d.registry], d.bytes/2)
		return len(sizes[d.registry])-smaller >= fewestRuns
	})
}

// isContended reports whether over a quarter of the runs that show the rate of some kind were contended.
func (m *Model) isContended(kind func(*run) bool, from string) bool {
	runs := m.largeRuns(kind, from)
	contended := 0
	for _, l := range runs {
		if l.Load.IsContended {
			contended++
		}
	}
	return 4*contended > len(runs)
}

// contentionNotes warn if muster's rates come from contended runs.
func (s *Scenario) contentionNotes() []string {
	if m := s.Model; m != nil {
		if m.isContended(m.staged, s.Registry) || m.isContended((*run).waitedInReads, s.Registry) {
			return []string{"Many of the model's jobs downloaded at the same time, so its rates may be one job's share of the registry. " +
				"A job by itself can be several times faster; add three that ran alone."}
		}
	}
	return nil
}
