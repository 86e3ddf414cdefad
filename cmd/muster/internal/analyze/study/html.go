package study

import (
	"cmp"
	"context"
	"fmt"
	"html/template"
	"io"
	"maps"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/chart"
	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/similarity"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/units"
	"github.com/muster-hpc/muster/costmodel"
)

// writePage is the results of a study as one HTML file: pull time by size, layers, hosts and strategy, and what the images share.
func writePage(w io.Writer, events []costmodel.Event, images *costmodel.Similarity) error {
	data := struct {
		Rows    []Row
		Charts  []figure
		Heat    template.HTML
		Events  int
		Warning string
		Similar *costmodel.Similarity
	}{Rows: summarize(events), Events: len(events), Similar: images, Warning: staggered(events)}
	data.Charts = figures(events)
	if images != nil {
		data.Heat = template.HTML(similarity.HeatMap(*images, true)) // HeatMap escapes all text
	}
	return chart.Render(w, "muster study", pageBody, pageFuncs, data)
}

var pageFuncs = template.FuncMap{
	"compareLazy": compareLazy, "lasted": units.ExactSeconds, "bytes": units.Bytes[float64],
}

const pageBody = `<h1>Pulls</h1>
<p class="note">{{.Events}} pulls. Bars and points are medians over hosts and iterations; light bars extend to the slowest pull.{{with .Warning}} {{.}}{{end}}</p>
{{with compareLazy .Rows}}<ul>{{range .}}<li>{{.}}</li>{{end}}</ul>{{end}}
{{range .Charts}}<h2>{{.Title}}</h2>
{{.SVG}}
{{end}}{{with .Similar}}<h2>What the images share</h2>
<p class="note">Jaccard index of the layers of each two images.</p>
{{$.Heat}}{{end}}
<h2>The numbers</h2>
<div class="wide"><table><tr><th>strategy</th><th>bytes</th><th>layers</th><th>hosts</th><th>pulls</th><th>median</th><th>slowest</th></tr>
{{range .Rows}}<tr><td>{{.Strategy}}</td><td class="n">{{bytes .Bytes}}</td><td class="n">{{.Layers}}</td><td class="n">{{.Hosts}}</td><td class="n">{{.Pulls}}</td><td class="n">{{lasted .Median}}</td><td class="n">{{lasted .Slowest}}</td></tr>
{{end}}</table></div>`

// A figure is one picture of a study.
type figure struct {
	Title string
	SVG   template.HTML
}

// figures are pull times against what differs between the pulls; what does not differ has no chart.
func figures(events []costmodel.Event) (all []figure) {
	if len(events) > 0 {
		all = append(all, strategyChart(events))
	}
	inMB := units.Bytes[float64]
	for _, c := range []struct {
		title, x, per string
		value, other  func(costmodel.Event) float64
		tick          func(float64) string
	}{
		{"Pull time by size", "compressed bytes", "layers", askedSize, func(e costmodel.Event) float64 { return e.Layers }, chart.Ticks("", " MB", 1e6)},
		{"Pull time by layers", "layers", "bytes", func(e costmodel.Event) float64 { return e.Layers }, askedSize, nil},
		{"Pull time by hosts", "hosts", "bytes", func(e costmodel.Event) float64 { return float64(e.ClusterNodes) }, askedSize, nil},
	} {
		type key struct {
			strategy string
			other    float64
		}
		points, values := map[key]map[float64][]float64{}, map[float64]bool{}
		for _, e := range events {
			k := key{e.Strategy, c.other(e)}
			if points[k] == nil {
				points[k] = map[float64][]float64{}
			}
			points[k][c.value(e)] = append(points[k][c.value(e)], e.Pull)
			values[c.value(e)] = true
		}
		if len(values) < 2 {
			continue
		}
		var series []chart.Series
		for _, k := range slices.SortedFunc(maps.Keys(points), func(a, b key) int { return cmp.Or(cmp.Compare(a.strategy, b.strategy), cmp.Compare(a.other, b.other)) }) {
			name := fmt.Sprintf("%s, %g layers", k.strategy, k.other)
			if c.per == "bytes" {
				name = fmt.Sprintf("%s, %s", k.strategy, inMB(k.other))
			}
			s := chart.Series{Name: name}
			for _, x := range slices.Sorted(maps.Keys(points[k])) {
				s.Points = append(s.Points, [2]float64{x, costmodel.Quantile(points[k][x], 0.5)})
			}
			series = append(series, s)
		}
		all = append(all, figure{c.title, chart.Lines(chart.Axes{X: c.x, Y: "seconds", TickX: c.tick}, series)})
	}
	return all
}

// askedSize is how large an image was to be, by its tag: images of one size differ by a little with their layers. Other images are as large as they are.
func askedSize(e costmodel.Event) float64 {
	var bytes, layers int64
	if _, err := fmt.Sscanf(e.Image[strings.LastIndexByte(e.Image, ':')+1:], "%d-bytes-%d-layers", &bytes, &layers); err != nil {
		return e.TotalBytes
	}
	return float64(bytes)
}

// strategyChart is how long each strategy took for the largest size that has the most strategies.
func strategyChart(events []costmodel.Event) figure {
	bySize := map[float64]map[string][]float64{}
	for _, e := range events {
		size := askedSize(e)
		if bySize[size] == nil {
			bySize[size] = map[string][]float64{}
		}
		bySize[size][e.Strategy] = append(bySize[size][e.Strategy], e.Pull)
	}
	size := slices.MaxFunc(slices.Collect(maps.Keys(bySize)), func(a, b float64) int {
		return cmp.Or(cmp.Compare(len(bySize[a]), len(bySize[b])), cmp.Compare(a, b))
	})
	times := bySize[size]
	var bars []chart.Bar
	for _, name := range slices.Sorted(maps.Keys(times)) {
		t := times[name]
		mid, last := costmodel.Quantile(t, 0.5), slices.Max(t)
		bars = append(bars, chart.Bar{Label: name, Value: mid, Further: last, Text: units.ExactSeconds(mid) + ", slowest " + units.ExactSeconds(last), Hint: fmt.Sprintf("%d pulls", len(t))})
	}
	slices.SortStableFunc(bars, func(a, b chart.Bar) int { return cmp.Compare(a.Value, b.Value) })
	title := fmt.Sprintf("%s was fastest, with a median of %s for %s", bars[0].Label, units.ExactSeconds(bars[0].Value), units.Bytes(size))
	return figure{title, chart.Bars(bars, 0, chart.Ticks("", " s", 1))}
}

// compareImages is what the study's images share, as their manifests say; nil when there are less than two.
func (s *Study) compareImages(ctx context.Context) *costmodel.Similarity {
	var there []costmodel.Image
	for _, img := range s.images {
		m, err := s.Open.Images(ctx, []string{img.ref}, "")
		if err != nil {
			continue // stages have images of their own: this one may never have been made
		}
		m[0].Name = img.ref[strings.LastIndexByte(img.ref, ':')+1:]
		there = append(there, m...)
	}
	if len(there) < 2 {
		return nil
	}
	shared, err := costmodel.Similar(there)
	if err != nil {
		return nil
	}
	return &shared
}
