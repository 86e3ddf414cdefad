package costmodel

import (
	"cmp"
	"slices"

	"github.com/muster-hpc/muster/internal/runmark"
)

// A load is what a run has asked of its registry.
type load struct {
	Pulls int     `json:"pulls"` // at the same time
	Rate  float64 `json:"rate"`  // B/s of these together
	// PerNode and Slowest are the rates of the median and the slowest node in B/s. A plain pull's include its unpacking.
	PerNode float64 `json:"per_node,omitempty"`
	Slowest float64 `json:"slowest,omitempty"`
	// SlowNode is the rate of a node that is repeatedly slow; see observedSlowRate.
	SlowNode float64 `json:"slow_node,omitempty"`
	// IsContended is set if other jobs have downloaded from the registry meanwhile.
	IsContended bool `json:"contended,omitempty"`
}

// observedLoad needs the observed part of a run. With muster, all hosts share one pull.
func (r *run) observedLoad() load {
	ends := make([]float64, len(r.pull))
	for i := range ends {
		ends[i] = r.start[i] + r.pull[i]
	}
	slices.Sort(ends)
	pulls, peak := 1, 0.0
	for i, start := range slices.Sorted(slices.Values(r.start)) {
		ended, _ := slices.BinarySearch(ends, start+startGrain)
		if i+1-ended > pulls {
			pulls, peak = i+1-ended, start
		}
	}
	l := r.loadOf(pulls, median(r.pull))
	if l.Pulls > 1 {
		l.Rate = min(l.Rate, r.rateFrom(peak))
	}
	l.Slowest = r.New / slices.Max(r.pull)
	if r.waitedInReads() { // its download began before its reads
		l.Rate = min(l.Rate, runmark.OriginRateOf(r.ID))
	}
	return l
}

// rateFrom returns the highest rate at which the pulls that are running at some time then finish. If they divide a link unevenly, the
// median pull suggests more than the link has. A pull that started earlier counts with the share of its time that remains.
func (r *run) rateFrom(peak float64) (rate float64) {
	type rest struct{ seconds, bytes float64 }
	var remaining []rest
	for i, start := range r.start {
		if end := start + r.pull[i]; start <= peak && end >= peak+startGrain {
			remaining = append(remaining, rest{end - peak, r.New * (end - peak) / r.pull[i]})
		}
	}
	slices.SortFunc(remaining, func(a, b rest) int { return cmp.Compare(a.seconds, b.seconds) })
	var bytes float64
	for _, p := range remaining {
		bytes += p.bytes
		rate = max(rate, bytes/p.seconds)
	}
	return rate
}

func (r *run) loadOf(pulls int, seconds float64) load {
	if byMuster(r.Strategy) {
		pulls = 1
	}
	return load{Pulls: pulls, Rate: float64(pulls) * r.New / seconds, PerNode: r.New / seconds}
}

// peakRate returns the total rate of a load, given that of a lone pull or 0. Pulls that have not slowed each other down each had
// their full rate. If they have hardly exceeded a lone pull together, their overlap may have been too brief to slow them.
func (l load) peakRate(lone float64) float64 {
	if lone > 0 && l.PerNode >= 0.9*lone && l.Rate >= 1.2*lone {
		return min(float64(l.Pulls)*l.PerNode, 2*l.Rate) // the median pull may have run outside the peak
	}
	return l.Rate
}
