package costmodel

import (
	"fmt"
	"maps"
	"slices"
)

// A site's times include the wait for its registry. That wait shrinks with a faster registry, a mirror, or fewer nodes than were measured.

// A bottleneck is a registry that has limited the runs of a site's model.
type bottleneck struct {
	rate float64 // B/s in total
	// isProven is false if the plain pulls have only one node count, so that the nodes themselves may have been the limit.
	isProven bool
	// fewest is the smallest number of simultaneous plain pulls, and limitsFewest whether the registry has limited even those.
	fewest       int
	limitsFewest bool
}

// bottleneck reports false if the registry has not limited the model's runs.
func (s *Scenario) bottleneck() (bottleneck, bool) {
	if s.Model == nil || s.Model == Study() {
		return bottleneck{}, false
	}
	rates := s.Model.deliveries((*run).plain, s.Registry)
	if len(rates) == 0 {
		rate := s.rateBehindMuster()
		return bottleneck{rate: rate, isProven: true}, rate > 0
	}
	seen, withHalf := highestRates(rates)
	fewest := slices.Min(slices.Collect(maps.Keys(rates)))
	b := bottleneck{rate: seen, fewest: fewest, limitsFewest: rates[fewest] >= saturation*seen}
	if withHalf >= saturation*seen {
		b.rate, b.isProven = linkRate(rates), true
	}
	return b, b.isProven || withHalf == 0
}

// relieve shortens the predicted times of images by what the bottleneck does not cost this scenario, and returns notes. plain may be nil.
func (s *Scenario) relieve(images []piece, plain *predictor) (notes []string) {
	b, ok := s.bottleneck()
	if !ok {
		return nil
	}
	share := 1.0 // of the measured wait that remains
	switch given := s.Parameters[ParamOrigin]; {
	case given.Origin != Given || given.Mid <= 1.1*b.rate:
	case !b.isProven:
		return []string{"The model's pulls keep their measured times. If --origin-rate stands for a faster registry than the model's, give --rate too."}
	default:
		share = b.rate / given.Mid
		s.scale(paramSiteMount, share)
		s.scale(ParamGrowth, share)
		notes = append(notes, fmt.Sprintf("The model's pulls were limited by a registry of %.1f MB/s, so they are scaled to --origin-rate.", b.rate/1e6))
	}
	builtIn, v := Study().predictor((*run).plain, s.Registry, s.Instance), s.middle()
	for i := range images {
		p := &images[i]
		p.staged = max(share*p.staged, min(p.staged, stage{*p, v, s.Plan}.first().seconds))
		if b.fewest == 0 || p.pull == 0 {
			continue
		}
		p.unlimited = min(p.pull, plain.seconds(*p, 1))
		if b.limitsFewest {
			elsewhere := builtIn.seconds(*p, 1)
			if p.pullConverts { // no registry shortens the conversion
				elsewhere += v.compress(piece{bytes: p.bytes})
			}
			p.unlimited = min(p.unlimited, elsewhere)
		}
		if !b.isProven && s.Parameters[ParamPullFactor].Origin != Given {
			p.unrelieved = p.pull
		}
		share := share * min(1, float64(p.pullers())/float64(b.fewest))
		p.pull, p.smallPull = max(share*p.pull, p.unlimited), max(share*p.smallPull, p.unlimited)
	}
	return notes
}

// scale multiplies a fitted parameter.
func (s *Scenario) scale(name string, factor float64) {
	if p := s.Parameters[name]; p.Origin == Fitted {
		p.Range = Range{factor * p.Low, factor * p.Mid, factor * p.High}
		s.Parameters[name] = p
	}
}
