package main

import (
	"cmp"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/chart"
	"github.com/muster-hpc/muster/tests/bench/report"
)

// charted begins the names of the figures that the README's chart shows.
const charted = "first output: "

// chart records a time to first output on one node with an empty cache.
func (r *results) chart(label string, took time.Duration) {
	r.add(charted+label, took.Seconds(), "s", 0)
}

// emphasis gives the chart a title, and color only to muster's rows.
var emphasis = strings.NewReplacer(
	"</style>", ` svg .bar { fill: #9aa5b4 } .ours .bar { fill: var(--bar) } .ours { font-weight: bold } svg .ours text { fill: var(--bar) }</style>`+
		`<text x="10" y="16" font-size="15" font-weight="bold">Time to PyTorch's first output</text>`,
	"<g><title>"+charted+"muster", `<g class="ours"><title>`+charted+"muster",
)

// writeChart draws the charted rows, if there are any, from the fastest to the slowest.
func writeChart(file string, rows []report.Row) error {
	var bars []chart.Bar
	for _, r := range rows {
		if label, ok := strings.CutPrefix(r.Name, charted); ok {
			bars = append(bars, chart.Bar{Label: label, Value: r.Value, Text: fmt.Sprintf("%.1f s", r.Value), Hint: r.Name})
		}
	}
	if len(bars) == 0 {
		return nil
	}
	slices.SortFunc(bars, func(a, b chart.Bar) int { return cmp.Compare(a.Value, b.Value) })
	svg := chart.Alone(chart.Bars(bars, 0, chart.Ticks("", " s", 1)))
	return os.WriteFile(file, []byte(emphasis.Replace(svg)+"\n"), 0o644)
}
