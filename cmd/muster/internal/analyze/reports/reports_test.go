package reports

import (
	"bytes"
	"encoding/xml"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/reports/kubejob"
	"github.com/muster-hpc/muster/report"
)

// madeReport is a report of n hosts, some of them slow, one failed.
func madeReport(t *testing.T, n int) *report.Report {
	t.Helper()
	stage := control.Record{ID: "job<&>/1", Job: "job<&>", Image: "registry/app:1", Asked: control.Complete, Layers: 3}
	var all []control.HostRecords
	for i := range n {
		name := fmt.Sprintf("node%04d", i)
		stage.Hosts = append(stage.Hosts, name)
		took := 10 + float64(i%17)/20
		if i%97 == 3 {
			took *= 1.5
		}
		at := func(name string, share float64) control.Phase {
			d := time.Duration(share * took * 1e9)
			return control.Phase{Name: name, Start: d, End: d}
		}
		s := control.HostState{Host: name, Phase: control.PhaseDone, Total: 1e8, Took: time.Duration(took * 1e9), Phases: []control.Phase{
			at(control.PointResolved, 0.02), at(control.PointFirstByte, 0.05), at(control.PointIndexed, 0.2), at("ready mounted", 0.3), at("ready warm", 0.5),
			at("ready complete", 1), at(control.PointFirstExec, 0.45),
		}, Bytes: control.Sources{Peer: 1e8}}
		if i == n-1 && n > 2 {
			s.Phase, s.Error = control.PhaseFailed, "no <space>"
		}
		all = append(all, control.HostRecords{Host: name, Records: []control.Record{{ID: stage.ID, Began: time.Unix(1e9, int64(i)*4e6), State: s}}})
	}
	r, err := report.Of(stage, all, 2.88)
	if err != nil {
		t.Fatal(err)
	}
	return r
}

// The page is well-formed, names who was slow, and does not grow with the hosts beyond a bound.
func TestReportPage(t *testing.T) {
	for _, n := range []int{1, 4, 61, 4000} {
		var b bytes.Buffer
		if err := Page(&b, []*report.Report{madeReport(t, n)}, false); err != nil {
			t.Fatal(err)
		}
		if keep := os.Getenv("MUSTER_PAGES"); keep != "" {
			if err := os.WriteFile(fmt.Sprintf("%s/report-%d.html", keep, n), b.Bytes(), 0o644); err != nil {
				t.Fatal(err)
			}
		}
		svg := b.String()
		svg = svg[strings.Index(svg, "<svg") : strings.Index(svg, "</svg>")+6]
		for d := xml.NewDecoder(strings.NewReader(svg)); ; {
			if _, err := d.Token(); err == io.EOF {
				break
			} else if err != nil {
				t.Fatalf("%d hosts: %v", n, err)
			}
		}
		if b.Len() > 300_000 || strings.Contains(b.String(), "job<&>") || strings.Contains(b.String(), "<space>") {
			t.Errorf("%d hosts: page of %d bytes", n, b.Len())
		}
		for _, s := range madeReport(t, n).Slow[:min(slowOnes, len(madeReport(t, n).Slow))] {
			if !strings.Contains(svg, s.Host) {
				t.Errorf("%d hosts: %s, which was slow, is not named", n, s.Host)
			}
		}
	}
}

func TestReportText(t *testing.T) {
	for _, n := range []int{1, 4, 4000} {
		var b bytes.Buffer
		printRecords(&b, madeReport(t, n), "the job", Detail)
		lines := strings.Count(b.String(), "\n")
		if n == 4000 && (lines > 120 || !strings.Contains(b.String(), "The 24 nodes that took longest, of 4000")) || !strings.Contains(b.String(), "node-seconds") {
			t.Errorf("%d hosts: %d lines\n%s", n, lines, b.String())
		}
		t.Logf("%s", b.String())
	}
}

// Without agents' records, a Kubernetes Job has times only. Its bytes are unknown, not zero.
func TestKubernetesJob(t *testing.T) {
	stage := control.Record{ID: "uid", Job: "ns/train", Image: "app:1", Asked: kubejob.Running, Hosts: []string{"node1"}}
	record := control.Record{ID: "uid", Began: time.Unix(1e9, 0), Bound: -1, State: control.HostState{Host: "node1", Phase: control.PhaseDone, Took: 7 * time.Second}}
	r, err := report.Of(stage, []control.HostRecords{{Host: "node1", Records: []control.Record{record}}}, 0)
	if err != nil {
		t.Fatal(err)
	}
	r.Instance, r.Notes = "m7i.large", []string{"no <agent>"}
	var text, page, csv bytes.Buffer
	Print(&text, []*report.Report{r}, Detail)
	if err := errors.Join(Page(&page, []*report.Report{r}, false), WriteCSV(&csv, []*report.Report{r}, "site", "")); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		got  string
		want []string
	}{
		{strings.Join(strings.Fields(text.String()), " "), []string{"whole seconds", "RUNNING", " 7.00 - - - - ", "no <agent>"}},
		{page.String(), []string{"whole seconds", "<th>running</th>", `7.00</td><td class="n">-</td>`, "no &lt;agent&gt;"}},
		{csv.String(), []string{"muster-running", "m7i.large"}},
	} {
		for _, want := range c.want {
			if !strings.Contains(c.got, want) || strings.Contains(c.got, "rebooted") || strings.Contains(c.got, "0 layers") {
				t.Errorf("want %q, and nothing of reboots or layers, in:\n%s", want, c.got)
			}
		}
	}
}

func TestAnswerLeavesOutTheNodes(t *testing.T) {
	r := madeReport(t, 4)
	r.Image, r.Layers, r.Money = "/shared/model", 1, &report.Money{PerHour: 3, Total: 2, Idle: 1}
	var answer, detail strings.Builder
	printRecords(&answer, r, "the job", Answer)
	printRecords(&detail, r, "the job", Detail)
	more, ok := strings.CutPrefix(detail.String(), answer.String())
	if !ok || !strings.Contains(answer.String(), "$2.00 at $3") || !strings.Contains(more, "FIRST BYTE") {
		t.Errorf("the answer:\n%s\nthe detail:\n%s", &answer, &detail)
	}
	if !strings.Contains(more, "in 1 layer,") || strings.Contains(more, "registry") {
		t.Errorf("of a directory:%s", more)
	}
}
