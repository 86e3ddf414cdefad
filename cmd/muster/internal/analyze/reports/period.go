package reports

import (
	"fmt"
	"io"
	"strconv"
	"strings"
	"text/tabwriter"

	"github.com/muster-hpc/muster/chart"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/units"
	"github.com/muster-hpc/muster/jobhooks/hostlist"
	"github.com/muster-hpc/muster/report"
)

// periodLayout is the format in which a period's beginning is printed.
const periodLayout = "2006-01-02 15:04"

// shownRows is the length of each list in a period's text and page. JSON has all rows.
const shownRows = 15

func top[T any](rows []T) []T { return rows[:min(len(rows), shownRows)] }

// A section is one table of a period.
type section struct {
	Title  string
	Header []string
	Rows   [][]string
}

// A timeUnit is the unit of the time that nodes have waited.
type timeUnit struct {
	name, symbol string
	perHour      float64
}

func unitFor(t report.Totals) timeUnit {
	if t.NodeHours < 0.1 {
		return timeUnit{"node-seconds", " s", 3600}
	}
	return timeUnit{"node-hours", " h", 1}
}

func waiting(t report.Totals) string { return unitFor(t).format(t) }

func (u timeUnit) format(t report.Totals) string {
	text := units.Figure(t.NodeHours*u.perHour) + " " + u.name
	if t.Cost > 0 {
		text += " (" + units.Dollars(t.Cost) + ")"
	}
	return text
}

// conclusion is the headline, followed by further totals and by gaps in the data.
func conclusion(p *report.Period) []string {
	lines := []string{
		fmt.Sprintf("Jobs waited %s for images since %s.", waiting(p.Totals), p.Since.Format(periodLayout)),
		fmt.Sprintf("%s on %s, %d failed. Registries sent %s; sharing between nodes saved %s.", units.Count(p.Stages, "stage"),
			units.Count(p.Hosts, "node"), p.Failed, units.Bytes(p.RegistryBytes), units.Bytes(p.SavedBytes)),
	}
	if p.FileBytes+p.SavedFileBytes > 0 {
		lines = append(lines, fmt.Sprintf("Shared file systems sent %s; sharing between nodes saved %s.", units.Bytes(p.FileBytes), units.Bytes(p.SavedFileBytes)))
	}
	gap := func(hosts []string, problem string) {
		if len(hosts) > 0 {
			lines = append(lines, fmt.Sprintf("Incomplete: %s (%.100s) %s.", units.Count(len(hosts), "node"), hostlist.Fold(hosts), problem))
		}
	}
	var silent []string
	for _, s := range p.Silent {
		silent = append(silent, s.Host)
	}
	gap(silent, "did not answer, so jobs that ran there are missing")
	if len(p.Copied) > 0 {
		lines = append(lines, fmt.Sprintf("%s (%.100s) did not answer, so the controller's copies of the records were used.",
			units.Count(len(p.Copied), "node"), hostlist.Fold(p.Copied)))
	}
	gap(p.Restricted, "reported only jobs shared with this node; run the report on a node in cluster.schedulers")
	gap(p.Truncated, "may have discarded the oldest records of this period")
	if p.Incomplete > 0 {
		lines = append(lines, fmt.Sprintf("Incomplete: some nodes' records are missing for %s.", units.Count(p.Incomplete, "stage")))
	}
	return lines
}

func sections(p *report.Period) []section {
	images := section{Title: "Costliest images", Header: []string{"image", "size", "stages", "waiting", "from its source", "saved"}}
	for _, i := range top(p.Images) {
		images.Rows = append(images.Rows, []string{
			i.Image, units.Bytes(i.Size), strconv.Itoa(i.Stages), waiting(i.Totals),
			units.Bytes(i.RegistryBytes + i.FileBytes), units.Bytes(i.SavedBytes + i.SavedFileBytes),
		})
	}
	slow := section{Title: "Nodes that are repeatedly slow", Header: []string{"node", "slow in", "× median"}}
	for _, h := range top(p.SlowHosts) {
		slow.Rows = append(slow.Rows, []string{h.Host, fmt.Sprintf("%d of %d stages", h.Slow, h.Stages), fmt.Sprintf("%.2f", h.Factor)})
	}
	prestage := section{Title: "Images to prestage", Header: []string{"image", "disk per node", "cold stages", "saves at most"}}
	for _, i := range top(p.Prestage) {
		saved := report.Totals{NodeHours: i.ColdNodeHours, Cost: i.Cost * i.ColdNodeHours / i.NodeHours}
		prestage.Rows = append(prestage.Rows, []string{i.Image, units.Bytes(i.Size), strconv.Itoa(i.ColdStages), waiting(saved)})
	}
	return []section{images, slow, prestage}
}

// PrintPeriod writes a period as text.
func PrintPeriod(w io.Writer, p *report.Period) {
	fmt.Fprintln(w, strings.Join(conclusion(p), "\n"))
	for _, s := range sections(p) {
		if len(s.Rows) == 0 {
			fmt.Fprintf(w, "\n%s: none\n", s.Title)
			continue
		}
		tw := tabwriter.NewWriter(w, 2, 8, 2, ' ', 0)
		fmt.Fprintf(tw, "\n%s:\n  %s\n", s.Title, strings.ToUpper(strings.Join(s.Header, "\t")))
		for _, row := range s.Rows {
			fmt.Fprintln(tw, "  "+strings.Join(row, "\t"))
		}
		_ = tw.Flush()
	}
}

// PeriodPage writes a period as one HTML file.
func PeriodPage(w io.Writer, p *report.Period) error {
	var bars []chart.Bar
	unit := unitFor(p.Totals)
	for _, i := range top(p.Images) {
		bars = append(bars, chart.Bar{Label: i.Image, Hint: i.Image, Value: i.NodeHours * unit.perHour, Text: unit.format(i.Totals)})
	}
	return chart.Render(w, "muster report", periodBody, nil, map[string]any{
		"Lines": conclusion(p), "Sections": sections(p), "Chart": chart.Bars(bars, 0, chart.Ticks("", unit.symbol, 1)),
	})
}

const periodBody = `<h1>{{index .Lines 0}}</h1>
{{range slice .Lines 1}}<p>{{.}}</p>{{end}}
<h2>Time that nodes spent waiting, by image</h2>
{{.Chart}}
{{range .Sections}}<h2>{{.Title}}</h2>
{{if .Rows}}<div class="wide"><table><tr>{{range .Header}}<th>{{.}}</th>{{end}}</tr>
{{range .Rows}}<tr>{{range .}}<td>{{.}}</td>{{end}}</tr>
{{end}}</table></div>{{else}}<p class="note">None.</p>{{end}}
{{end}}`
