package estimate

import (
	"html/template"
	"io"

	"github.com/muster-hpc/muster/chart"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/units"
	"github.com/muster-hpc/muster/costmodel"
)

// Page writes an estimate as one HTML file with a chart.
func (r *Result) Page(w io.Writer) error {
	var leading []costmodel.Outcome
	for _, row := range merge(r.leading()) {
		leading = append(leading, row.Outcome)
	}
	return chart.Render(w, "muster estimate", pageBody, pageFuncs, struct {
		*Result
		SummaryTable [][]string
		Rows         []mergedRow
	}{r, r.summaryTable(leading), merge(r.Ranked())})
}

var pageFuncs = template.FuncMap{
	"took": units.Seconds, "dollars": units.RoundDollars, "figure": units.Figure, "bytes": units.Bytes[float64],
	"amount": amount, "unit": shownUnit,
	"times": func(all []mergedRow) template.HTML {
		var bars []chart.Bar
		for _, o := range all {
			bars = append(bars, chart.Bar{
				Label: o.shortLabel(), Value: o.Median.Mid, Further: o.Slowest.Mid, Low: o.Slowest.Low, High: o.Slowest.High,
				Text: withRange(o.Slowest.Range, units.Seconds), Hint: o.Label,
			})
		}
		return chart.Bars(bars, 0.1, chart.Ticks("", " s", 1))
	},
}

const pageBody = `<h1>{{.Headline}}</h1>
<table>{{range $i, $row := .SummaryTable}}<tr>{{range $row}}{{if $i}}<td>{{.}}</td>{{else}}<th>{{.}}</th>{{end}}{{end}}</tr>
{{end}}</table>
<ul class="note">{{range .Caveats}}<li>{{.}}</li>{{end}}</ul>
<p class="note">{{.Hosts}} node{{if ne .Hosts 1}}s{{end}}, {{.Pulls}}; nodes keep the layers they have. Fitted parameters: {{.Model}}.</p>
<h2>Time to start</h2>
<p class="note">Solid bars: median node. Faint bars and labels: slowest node. Lines: its interval over the ranges of the parameters.</p>
{{times .Rows}}
<h2>The numbers</h2>
<p class="note">All nodes wait for the slowest, so their cost is proportional to its time. Strategies that the model cannot tell apart share a row.</p>
<div class="wide"><table><tr><th>strategy</th><th>median node</th><th>slowest node</th><th>interval</th><th>main cause</th><th>node-hours</th><th>cost</th><th>interval</th><th>from the registry</th><th>its cost</th></tr>
{{range .Rows}}<tr><td>{{range .Members}}<div>{{.Label}}</div>{{end}}</td><td class="n">{{took .Median.Mid}}</td><td class="n">{{took .Slowest.Mid}}</td><td class="n">{{took .Slowest.Low}} to {{took .Slowest.High}}</td><td>{{.Slowest.Main}}</td><td class="n">{{figure .NodeHours.Mid}}</td><td class="n">{{dollars .Cost.Mid}}</td><td class="n">{{dollars .Cost.Low}} to {{dollars .Cost.High}}</td><td class="n">{{.Traffic}}</td><td class="n">{{dollars .EgressCost.Mid}}</td></tr>
{{end}}</table></div>
{{with .LayerSharing}}<h2>Sharing of layers</h2>
<p>{{.}}</p>{{end}}
{{with .Files}}<h2>Sharing of files</h2>
<p>{{.}}</p>
{{end}}<h2>Images</h2>
<div class="wide"><table><tr><th>image</th><th>size</th><th>layers</th><th>new to the nodes</th><th>in layers</th></tr>
{{range .Images}}<tr><td>{{.Image}}</td><td class="n">{{bytes .Bytes}}</td><td class="n">{{.Layers}}</td><td class="n">{{bytes .NewBytes}}</td><td class="n">{{.NewLayer}}</td></tr>
{{end}}</table></div>
<h2>Parameters</h2>
<div class="wide"><table><tr><th>parameter</th><th>low</th><th>middle</th><th>high</th><th>unit</th><th>origin</th><th></th></tr>
{{range .Parameters}}<tr><td>{{.Name}}</td><td class="n">{{amount .Low .Unit}}</td><td class="n">{{amount .Mid .Unit}}</td><td class="n">{{amount .High .Unit}}</td><td>{{unit .Unit}}</td><td>{{.Origin}}</td><td class="note">{{.Note}}</td></tr>
{{end}}</table></div>
<h2>How each strategy is counted</h2>
<table>{{range .Ranked}}<tr><td>{{.Label}}</td><td class="note">{{.How}}{{with .Preparation}}. Not counted: {{.}}{{end}}</td></tr>
{{end}}</table>`
