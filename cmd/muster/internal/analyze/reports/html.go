package reports

import (
	"fmt"
	"html/template"
	"io"
	"slices"
	"time"

	"github.com/muster-hpc/muster/chart"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/render"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/units"
	"github.com/muster-hpc/muster/report"
)

// Page writes reports as one HTML file with timelines. Without detail, an array or a batch has only that of its slowest member.
func Page(w io.Writer, all []*report.Report, detail bool) error {
	return chart.Render(w, "muster report", pageBody, pageFuncs, summarize(all, detail))
}

var pageFuncs = template.FuncMap{
	"seconds": units.ExactSeconds, "bytes": units.Bytes[int64], "timeline": timeline, "clocks": clocks, "sources": sources,
	"when": func(t time.Time) string { return t.Format(time.DateTime) }, "two": func(v float64) string { return fmt.Sprintf("%.2f", v) },
	"one":         func(v float64) string { return fmt.Sprintf("%.1f", v) },
	"waitingCost": waitingCost, "originOf": render.OriginOf, "count": units.Count, "before": before, "phases": phases, "reuseNote": reuseNote,
	"readCost": readCost, "totalCost": totalCost, "subject": summary.subject, "delay": delay, "nameOf": nameOf, "elapsed": elapsed, "outcome": outcome, "overlap": overlap,
	"waiting": func(r *report.Report) string { return group{r}.waiting() },
	"at": func(h report.Host, p string) string {
		if t, ok := reached(h, p); ok {
			return fmt.Sprintf("%.2f", t)
		}
		return ""
	},
	"shown": func(r *report.Report) []report.Host {
		hosts := r.SlowestHosts(200)
		slices.Reverse(hosts) // use the same order as the timeline
		return hosts
	},
}

const pageBody = `{{range .}}{{$isPart := .Total}}{{$subject := subject .}}{{with .Total}}<h1>{{.}}</h1>
{{end}}{{with .Slowest}}<h2>Slowest members</h2><ul>{{range .}}<li>{{.}}</li>{{end}}</ul>
{{end}}{{with .Notes}}<h2>Further notes</h2><ul>{{range .}}<li>{{.}}</li>{{end}}</ul>
{{end}}{{range .Reports}}{{$r := .}}<h1>{{if $isPart}}A stage of job{{else}}Job{{end}} {{nameOf .}} waited {{waiting .}} for its image</h1>
<p>{{.Image}} {{outcome .}}, {{when .Began}}.</p>
{{with readCost .}}<p>{{.}}</p>
{{end}}<p class="note">The last node began {{seconds .StartSkew}} after the first; {{if .Ready}}the median node took {{seconds .Median}}, slowest ÷ median {{two .Ratio}}; {{end}}{{clocks .}}.
{{waitingCost .}} {{totalCost . $subject}}{{with overlap .}} {{.}}{{end}}{{if .Prologs}} The job's prologs took {{one .Prologs}} node-seconds.{{end}}
{{if .Size}}The image has {{bytes .Size}} in {{count .Layers "layer"}}. Of all nodes' copies, {{bytes .Bytes.Origin}} came from the {{originOf .Image}} in {{.Bytes.OriginRequests}} requests, {{bytes .Bytes.Peer}} from other nodes, and {{bytes .Bytes.Store}} was cached.{{end}}</p>
{{if .Reuse}}<p class="note">{{reuseNote .}}.</p>
{{end}}{{range .Notes}}<p class="note">{{.}}</p>
{{end}}{{if .Delays}}<h2>Why the start was slow</h2>
{{range .Delays}}<p>{{delay .}}. <strong>Remedy:</strong> {{.Remedy}}.</p>
{{end}}{{end}}<h2>Timeline</h2>
{{timeline .}}
{{if .Slow}}<h2>Slow nodes</h2>
<div class="wide"><table><tr><th>node</th><th>× median</th><th>more</th><th>cause</th><th>why</th><th>remedy</th></tr>
{{range .Slow}}<tr><td>{{.Host}}</td><td class="n">{{two .Factor}}</td><td class="n">{{seconds .More}}</td><td>{{.Cause}}</td><td>{{.Why}}{{before $r .}}</td><td>{{.Remedy}}</td></tr>
{{end}}</table></div>{{end}}
{{if .Silent}}<h2>Nodes that did not report</h2><table>{{range .Silent}}<tr><td>{{.Host}}</td><td>{{.Why}}</td></tr>
{{end}}</table>{{end}}
<h2>Nodes{{if gt (len .Hosts) 200}}: the 200 that took longest{{end}}</h2>
<p class="note">Slowest last. Times are seconds after the first node began.</p>
<div class="wide"><table><tr><th>node</th><th>start</th>{{range phases .}}<th>{{.}}</th>{{end}}<th>origin</th><th>peers</th><th>cached</th><th>sent</th><th></th></tr>
{{range shown .}}{{$h := .}}<tr><td>{{.Host}}</td><td class="n">{{two .Start}}</td>{{range phases $r}}<td class="n">{{at $h .}}</td>{{end}}{{range sources $r $h}}<td class="n">{{.}}</td>{{end}}<td>{{.Error}}</td></tr>
{{end}}</table></div>
{{end}}{{end}}`
