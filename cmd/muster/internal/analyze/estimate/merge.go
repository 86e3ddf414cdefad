package estimate

import (
	"cmp"
	"math"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/cmd/muster/internal/cli/units"
	"github.com/muster-hpc/muster/costmodel"
)

// resolution is the relative difference below which the model cannot tell two waits apart.
const resolution = 0.05

// shortLabels name the strategies in a merged row of a chart.
var shortLabels = map[string]string{
	costmodel.StrategyRegistry: "without muster", "near": "mirror", "ssd": "local SSD",
	costmodel.StrategyFirst: "first", costmodel.StrategyIndexed: "index", costmodel.StrategyKnown: "known",
	costmodel.StrategyLater: "later", costmodel.StrategyAgain: "again",
}

// A mergedRow stands for strategies with the same wait and cost. It has the figures of the first, and the ranges of all.
type mergedRow struct {
	costmodel.Outcome
	Members []costmodel.Outcome
}

func withMuster(o costmodel.Outcome) bool { return strings.HasPrefix(o.Name, costmodel.StrategyFirst) }

// merge combines the outcomes that the model cannot tell apart. The two sides of the comparison always have separate rows.
func merge(all []costmodel.Outcome) (rows []mergedRow) {
	alike := func(a, b float64) bool { return math.Abs(a-b) <= resolution*max(a, b) }
	for _, o := range all {
		i := slices.IndexFunc(rows, func(r mergedRow) bool {
			return withMuster(r.Outcome) == withMuster(o) && alike(r.Slowest.Mid, o.Slowest.Mid) &&
				alike(r.Cost.Mid+r.EgressCost.Mid, o.Cost.Mid+o.EgressCost.Mid)
		})
		if i < 0 {
			i, rows = len(rows), append(rows, mergedRow{Outcome: o})
		} else {
			rows[i].widenTo(o)
			rows[i].Label += "; " + strings.TrimPrefix(o.Label, "muster, ")
		}
		rows[i].Members = append(rows[i].Members, o)
	}
	return rows
}

// widenTo makes the row's ranges include those of a further member.
func (r *mergedRow) widenTo(o costmodel.Outcome) {
	for own, other := range map[*costmodel.Quantity]costmodel.Quantity{&r.Median: o.Median, &r.Slowest: o.Slowest, &r.NodeHours: o.NodeHours, &r.Cost: o.Cost} {
		own.Low, own.High = min(own.Low, other.Low), max(own.High, other.High)
	}
}

// shortLabel fits beside a bar.
func (r mergedRow) shortLabel() string {
	if len(r.Members) == 1 {
		return r.Label
	}
	var names []string
	for _, o := range r.Members {
		names = append(names, cmp.Or(shortLabels[o.Name], o.Name))
	}
	if withMuster(r.Outcome) {
		names[0] = "muster: " + names[0]
	}
	return strings.Join(names, ", ")
}

// Traffic is the range of the bytes that the row's strategies take from the registry.
func (r mergedRow) Traffic() string {
	low, high := math.Inf(1), 0.0
	for _, o := range r.Members {
		low, high = min(low, totalEgress(o)), max(high, totalEgress(o))
	}
	return interval(units.Bytes(low), units.Bytes(high))
}
