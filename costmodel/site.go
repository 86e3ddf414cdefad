package costmodel

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/internal/runmark"
)

// runsFrom returns the runs of some kind from a registry. If the model has none from there, all count.
func (m *Model) runsFrom(kind func(*run) bool, from string) []learned {
	runs := slices.DeleteFunc(slices.Clone(m.Runs), func(l learned) bool { return !kind(&l.run) })
	elsewhere := func(l learned) bool {
		return !strings.EqualFold(registry(l.Strategy), registry(from)) && Registry(l.Image) != from
	}
	if matching := slices.DeleteFunc(slices.Clone(runs), elsewhere); len(matching) > 0 {
		runs = matching
	}
	return runs
}

// largeRuns returns the runs of some kind that have at least half the size of the largest with as many simultaneous pulls. Fixed costs
// hide the rate of smaller ones.
func (m *Model) largeRuns(kind func(*run) bool, from string) []learned {
	runs := m.runsFrom(kind, from)
	largest := map[int]float64{}
	for i := range runs {
		l := &runs[i]
		if l.Load.Pulls < 1 || l.Load.Rate <= 0 { // Models of release 0.3.0 and earlier have no loads.
			l.Load = l.loadOf(max(1, l.Hosts), math.Exp(m.predictPull(&l.run)))
		}
		largest[l.Load.Pulls] = max(largest[l.Load.Pulls], l.New)
	}
	return slices.DeleteFunc(runs, func(l learned) bool { return l.New < largest[l.Load.Pulls]/2 })
}

// deliveries returns the total rates that a registry has delivered in runs of some kind, by the number of simultaneous pulls.
func (m *Model) deliveries(kind func(*run) bool, from string) map[int]float64 {
	samples := map[int][]load{}
	for _, l := range m.largeRuns(kind, from) {
		samples[l.Load.Pulls] = append(samples[l.Load.Pulls], l.Load)
	}
	rates := map[int]float64{}
	for _, pulls := range slices.Sorted(maps.Keys(samples)) {
		var all []float64
		for _, l := range samples[pulls] {
			all = append(all, l.peakRate(rates[1]))
		}
		rates[pulls] = Quantile(all, 0.75) // The fastest runs may have had layers cached.
	}
	return rates
}

// rateBehindReads returns the registry's rate in lazy starts that have waited for it, but at least proven. Without any, it returns 0.
func (m *Model) rateBehindReads(from string, proven float64) float64 {
	var rates []float64
	for _, l := range m.runsFrom(func(r *run) bool { return byMuster(r.Strategy) }, from) {
		if rate := runmark.OriginRateOf(l.ID); rate > 0 {
			rates = append(rates, rate)
		}
	}
	if len(rates) == 0 {
		return 0
	}
	return max(proven, Quantile(rates, 0.75))
}

// rateBehindMuster returns the registry's rate if that has limited the model's runs of muster, and otherwise 0.
func (s *Scenario) rateBehindMuster() float64 {
	rate := s.Model.deliveries(s.Model.staged, s.Registry)[1]
	if rate == 0 || rate > s.Parameters[ParamInflate].Low { // Indexing may have been the limit.
		return s.Model.rateBehindReads(s.Registry, rate)
	}
	return rate
}

// linkRate is the rate of a link that was at its limit. Each further pull adds its transfer to everybody's time, while unpacking and
// latency stay the same and cancel out. Fewer than half of the most pulls may not have filled the link.
func linkRate(rates map[int]float64) float64 {
	counts := slices.Sorted(maps.Keys(rates))
	most := slices.Max(counts)
	beyondHalf, _ := slices.BinarySearch(counts, most/2+1)
	few := counts[beyondHalf-1]
	secondsPerByte := func(pulls int) float64 { return float64(pulls) / rates[pulls] }
	seen, _ := highestRates(rates)
	return min(max(float64(most-few)/(secondsPerByte(most)-secondsPerByte(few)), seen), 2*seen)
}

// saturation is the share of its highest rate that a registry at its limit also delivers to half as many pulls.
const saturation = 0.65

// highestRates returns the highest of some deliveries, and the highest with at most half of the most pulls.
func highestRates(rates map[int]float64) (seen, withHalf float64) {
	most := slices.Max(slices.Collect(maps.Keys(rates)))
	for pulls, rate := range rates {
		seen = max(seen, rate)
		if 2*pulls <= most {
			withHalf = max(withHalf, rate)
		}
	}
	return seen, withHalf
}

// fitRegistry replaces the assumed total rate of the registry by what a site's model shows, for all strategies alike. It returns notes.
func (s *Scenario) fitRegistry() []string {
	m, assumed := s.Model, s.Parameters[ParamOrigin]
	if m == nil || m == Study() || assumed.Origin != Assumed {
		return nil
	}
	rates := m.deliveries((*run).plain, s.Registry)
	most := 1 // nodes that have pulled together
	if len(rates) == 0 {
		for _, l := range m.runsFrom(func(r *run) bool { return byMuster(r.Strategy) }, s.Registry) {
			most = max(most, l.Hosts)
		}
		rates[1] = s.rateBehindMuster()
		if rates[1] == 0 {
			return []string{"The model's data do not show the registry's total rate, so it is assumed; give --origin-rate."}
		}
	}
	most = max(most, slices.Max(slices.Collect(maps.Keys(rates))))
	seen, withHalf := highestRates(rates)
	// A pull also unpacks, so the link is faster than what was seen. If it has no limit in sight, the rate may grow with the hosts.
	rate := Range{seen / 1.25, seen, max(2*seen, min(assumed.High, 2*seen*float64(s.Hosts)/float64(most)))}
	verdict := "it may be faster"
	switch {
	case withHalf >= saturation*seen:
		link := linkRate(rates)
		rate, verdict = Range{link / 1.4, link, 1.8 * link}, "more nodes got little more"
	case withHalf > 0:
		rate.Low, rate.Mid, verdict = seen, math.Sqrt(seen*rate.High), "its limit was not reached"
	}
	// muster does not unpack, so its complete pulls can prove a higher rate than plain ones.
	proven := max(m.deliveries(m.fetchedAll, s.Registry)[1], m.rateOfDownloads(s.Registry))
	if proven > rate.Mid {
		seen, rate, verdict = proven, Range{proven / 1.25, proven, max(rate.High, 2*proven)}, "it may be faster"
	}
	s.Parameters.set(ParamOrigin, "B/s", rate, Fitted, "total rate of the registry: fitted on "+m.Source)
	notes := []string{fmt.Sprintf("The registry delivered %.1f MB/s in the model's data; %s. All rows assume %.1f MB/s (--origin-rate).",
		max(seen, proven)/1e6, verdict, rate.Mid/1e6)}
	if proven == 0 && withHalf < saturation*seen && len(m.runsFrom((*run).plain, s.Registry)) > 0 {
		notes = append(notes, "If unpacking limited those pulls, muster is faster than its ranges say; "+
			"add a study with skopeo-umoci or muster-complete, which time the download alone.")
	}
	return notes
}

// fetchedAll reports whether muster downloaded the whole image during a run, so that its time shows a rate.
func (m *Model) fetchedAll(r *run) bool {
	needsAll := r.Strategy == completeStart || r.isUnindexed()
	return needsAll && m.staged(r)
}

// showsDownload reports whether a run of muster shows the rate of its download.
func (m *Model) showsDownload(r *run) bool { return m.fetchedAll(r) || r.waitedInReads() }

// rateOfDownloads returns the highest rate of the plain pulls whose download was timed by itself, or 0.
func (m *Model) rateOfDownloads(from string) (rate float64) {
	for _, l := range m.runsFrom((*run).plain, from) {
		rate = max(rate, runmark.OriginRateOf(l.ID))
	}
	return rate
}

// applyGivenRate raises the assumed rate of one response to a pull's given rate, for all strategies alike. It returns a note if other
// limits keep plain pulls below that rate.
func (s *Scenario) applyGivenRate(images []piece) []string {
	rate, response := s.Parameters[ParamRate], s.Parameters[ParamResponse]
	if rate.Origin != Given {
		return nil
	}
	if response.Origin == Assumed {
		least := rate.High
		response.Range = Range{max(response.Low, least), max(response.Mid, least), max(response.High, least)}
		s.Parameters[ParamResponse] = response
	}
	v := s.middle()
	for _, p := range images {
		p.hosts = p.pullers()
		if bound := v.pullBound(p, v[ParamOrigin], 1, 1, unpackRatio); bound > 1.01*p.newBytes/rate.Mid*v.growth(p.hosts) {
			return []string{fmt.Sprintf("Plain pulls reach only %.1f MB/s per node, less than --rate; "+
				"see --origin-rate, --response-rate, --link, --node-cores and --disk-rate.", p.newBytes/bound/1e6)}
		}
	}
	return nil
}

// DropKubernetesRamp sets the ramp to 0 if m has it from Kubernetes. Slurm and Flux start a job's nodes together.
func (p Parameters) DropKubernetesRamp(m *Model) {
	fromKubernetes := func(l learned) bool { return l.Experiment == kubernetesExperiment }
	if _, own := m.Ramp[ContentApp]; !own || m == Study() || slices.ContainsFunc(m.Runs, fromKubernetes) {
		p.set(ParamRamp, "s/host", exactly(0), Assumed, "Slurm and Flux start a job's nodes together")
	}
}
