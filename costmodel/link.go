package costmodel

import (
	"fmt"
	"maps"
	"math"
	"slices"

	"github.com/muster-hpc/muster/internal/runmark"
)

// spareCapacity is how many times a node's rate the registry must have delivered, to show that it has not limited that node.
const spareCapacity = 1.5

// duplexLoss is how many times longer a swarm can take on full links. Nodes send while they receive, which delays acknowledgments, and
// makes some of them download twice.
const duplexLoss = 1.75

// plainRates are the highest rates that a site's plain pulls show, in B/s.
type plainRates struct {
	perNode, together float64
	bytes             float64 // of the largest image in the most simultaneous pulls
	most              int     // simultaneous pulls
	// isDownload is set if unpacking does not explain perNode.
	isDownload bool
	// scales is set if more nodes together got clearly more than the fewest.
	scales bool
}

// plainRates reports false if the model has no plain pulls.
func (m *Model) plainRates(from string) (r plainRates, ok bool) {
	totals := m.deliveries((*run).plain, from)
	if len(totals) == 0 {
		return r, false
	}
	var timed float64
	r.most = slices.Max(slices.Collect(maps.Keys(totals)))
	converts := true
	medians := map[int][]float64{}
	for _, l := range m.largeRuns((*run).plain, from) {
		if l.Load.Pulls == r.most {
			r.bytes = max(r.bytes, l.New)
		}
		medians[l.Load.Pulls] = append(medians[l.Load.Pulls], l.Load.PerNode)
		download := runmark.OriginRateOf(l.ID)
		timed, r.together = max(timed, download/float64(max(1, l.Hosts))), max(r.together, download)
		converts = converts && l.Strategy == apptainerPull
	}
	r.perNode = timed
	for _, rates := range medians {
		r.perNode = max(r.perNode, median(rates))
	}
	for pulls, total := range totals {
		if pulls > 1 {
			r.together = max(r.together, total)
		}
	}
	isTooSlowForUnpacking := r.perNode < StudyRate.Low/2 && !converts
	r.isDownload = timed > 0 || isTooSlowForUnpacking
	r.scales = r.together >= spareCapacity*totals[slices.Min(slices.Collect(maps.Keys(totals)))]
	return r, true
}

// fitLink replaces the assumed link if a site's nodes have downloaded more slowly than their registry can send. It returns notes.
func (s *Scenario) fitLink() []string {
	m, assumed := s.Model, s.Parameters[ParamLink]
	if m == nil || m == Study() || assumed.Origin != Assumed {
		return nil
	}
	plain, hasPlain := m.plainRates(s.Registry)
	ofMuster := max(m.deliveries(m.fetchedAll, s.Registry)[1], m.rateBehindReads(s.Registry, 0))
	fastest := max(plain.perNode, ofMuster)
	if fastest == 0 || fastest >= assumed.Low {
		return nil
	}
	// muster's rate says nothing about the link if fixed costs or slow nodes have lowered it.
	var ofLarge float64
	for _, l := range m.largeRuns(m.showsDownload, s.Registry) {
		if l.New >= plain.bytes/4 {
			ofLarge = max(ofLarge, l.Load.Rate)
		}
	}
	showsMuster := min(ofMuster, ofLarge) >= saturation*fastest/duplexLoss && m.rateOfSlowNodes(s.Registry) == 0
	isUnusuallySlow := fastest < s.Parameters[ParamResponse].Low && plain.isDownload && plain.scales
	link, advice := assumed.Range, ""
	switch {
	case !hasPlain:
		advice = " If a node's link was that slow, and not the registry, plain pulls are faster than shown; add a study with them."
	case plain.most == 1:
		advice = " If that was the node's link, and not the registry, plain pulls on more nodes are faster than shown; add a study on several."
	case plain.together < spareCapacity*fastest:
	case showsMuster && fastest < s.Parameters[ParamInflate].Low/2: // neither one connection nor indexing limits muster to that
		link = Range{fastest / duplexLoss, fastest, 1.5 * fastest}
	case showsMuster: // the limit is the link or indexing
		link.Low = fastest / 1.1
	case isUnusuallySlow: // the limit is the link, the disk or that of each response
		link.Low, link.Mid = fastest/1.1, math.Sqrt(fastest*min(plain.together, assumed.Mid))
	}
	if hasPlain && ofLarge == 0 && plain.together >= spareCapacity*fastest {
		advice = " If the link is that slow, so is muster; a study with muster-complete would show it."
	}
	if link != assumed.Range {
		s.Parameters.set(ParamLink, "B/s", link, Fitted, "network rate of each node: fitted on "+m.Source)
	}
	return []string{fmt.Sprintf("A typical node received at most %.1f MB/s in the model's data. All rows assume a link of %.1f MB/s (--link).%s",
		fastest/1e6, link.Mid/1e6, advice)}
}

// observedSlowRate returns the rate of a run's slowest host among some that are repeatedly slow, if that was far slower than the others
// by itself. Otherwise it returns 0. It needs the observed part of the run.
func (l *learned) observedSlowRate(slow []string) float64 {
	var seconds float64
	for i, name := range l.hosts {
		if _, isSlow := slices.BinarySearch(slow, l.host(name)); isSlow {
			seconds = max(seconds, l.pull[i])
		}
	}
	// An unequal share of the registry delays a host by at most the time of one pull at the registry's whole rate.
	typical := median(l.pull)
	if seconds-typical <= l.New/l.Load.Rate || saturation*seconds <= typical {
		return 0
	}
	return l.New / seconds
}

// rateOfSlowNodes returns the rate of the plain pulls of slow nodes, if half of the runs show one, and otherwise 0.
func (m *Model) rateOfSlowNodes(from string) float64 {
	var rates []float64
	compared := 0
	for _, l := range m.largeRuns((*run).plain, from) {
		if l.Hosts >= fewestCompared {
			compared++
		}
		if l.Load.SlowNode > 0 {
			rates = append(rates, l.Load.SlowNode)
		}
	}
	if len(rates) == 0 || 2*len(rates) < compared {
		return 0
	}
	return Quantile(rates, 0.75) // Fixed costs lower the rate of small pulls.
}

// fitSlowLink extends muster's ranges to the time of slow nodes' plain pulls, as the reason may be their link. It returns notes.
func (s *Scenario) fitSlowLink() []string {
	m := s.Model
	if m == nil || m == Study() || s.Parameters[ParamSlow].Origin == Given || s.Parameters[ParamLink].Origin == Given {
		return nil
	}
	rate := m.rateOfSlowNodes(s.Registry)
	if rate == 0 {
		return nil
	}
	link := max(rate, s.Parameters[ParamLink].High)
	s.Parameters.set(paramSlowLink, "B/s", Range{rate, link, link}, Fitted, "network rate of slow nodes: fitted on "+m.Source)
	return []string{fmt.Sprintf("Slow nodes pulled only %.1f MB/s. If their links are the reason, expect the upper ends of muster's ranges.", rate/1e6)}
}

// spreadOfMuster returns the highest ratio of the slowest node's time to the median's in the model's first pulls, or 0.
func (s *Scenario) spreadOfMuster() (ratio float64) {
	if s.Model == nil {
		return 0
	}
	for _, l := range s.Model.runsFrom(s.Model.staged, s.Registry) {
		if l.Hosts >= fewestCompared {
			ratio = max(ratio, over(l.Load.PerNode, l.Load.Slowest))
		}
	}
	return ratio
}

// measuredLimits returns the rates of the registry and the link, if a site's pulls have shown them. A link that is only one of several
// possible limits keeps its assumed upper end.
func (s *Scenario) measuredLimits() (limits []Parameter) {
	if origin := s.Parameters[ParamOrigin]; origin.Origin == Fitted {
		limits = append(limits, origin)
	}
	if link := s.Parameters[ParamLink]; link.Origin == Fitted && link.High < assumedLink.High {
		limits = append(limits, link)
	}
	return limits
}
