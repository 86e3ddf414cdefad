package reports

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/report"
)

// recordsOfNode is a Source with the records of node n1.
type recordsOfNode []control.Record

func (s recordsOfNode) Records(_ context.Context, q control.RecordsRequest, each func(control.RecordsEvent)) error {
	var found []control.Record
	for _, r := range s {
		if outermost, _, _ := strings.Cut(r.Job, "."); outermost == q.Job {
			found = append(found, r)
		}
	}
	if len(found) == 0 {
		return control.Errorf(control.CodeNotFound, "no such job")
	}
	each(control.RecordsEvent{Stages: found, Hosts: []control.HostRecords{{Host: "n1", Records: found}}})
	return nil
}

// Member i of 40 waits for i seconds, which makes 820 in all.
func TestManyMembersGetOneSummary(t *testing.T) {
	var queue strings.Builder
	for i := 1; i <= 40; i++ {
		fmt.Fprintf(&queue, "100_%d|%d|n1\n", i, 200+i)
	}
	batch := jobNames("f2r8M74B")[1]
	for _, row := range []struct {
		id, slowest string
		name        func(i int) (job, step string)
	}{
		{"100", "100_40: 40", func(i int) (string, string) { return fmt.Sprint("slurm-", 200+i), "0" }},
		{"f2r8M74B", "f40: 40", func(i int) (string, string) { return batch, fmt.Sprint("f", i) }},
		{"f2r8M74B", "f40: 40", func(i int) (string, string) { return fmt.Sprint(batch, ".f", i), "" }},
	} {
		var records recordsOfNode
		for i := 1; i <= 40; i++ {
			job, step := row.name(i)
			records = append(records, control.Record{
				ID: fmt.Sprint(job, "/", i), Job: job, Step: step, Hosts: []string{"n1"}, Began: time.Unix(1e9+60*int64(i), 0),
				State: control.HostState{Phase: control.PhaseDone, Took: time.Duration(i) * time.Second},
			})
		}
		q := Query{Client: records, Price: 36, Slurm: func(context.Context, string, ...string) (string, error) { return queue.String(), nil }}
		all, err := q.Jobs(t.Context(), row.id)
		if err != nil || len(all) != 40 {
			t.Fatalf("%s: %d reports, %v", row.id, len(all), err)
		}
		var text, page strings.Builder
		Print(&text, all, Answer)
		t.Log("\n" + text.String())
		if err := Page(&page, all, false); err != nil {
			t.Fatal(err)
		}
		for _, got := range []string{text.String(), page.String()} {
			hasSummary := strings.Contains(got, "820.0 node-seconds ($8.20) in 40 members") && strings.Contains(got, row.slowest)
			if !hasSummary || strings.Count(got, "The start took") != 1 {
				t.Errorf("%s:\n%s", row.id, got)
			}
		}
	}
}

func TestEachNoteIsShownOnce(t *testing.T) {
	var array, steps []*report.Report
	for i := range 12 {
		notes := []string{"common note"}
		if i == 3 {
			notes = append(notes, "rare note")
		}
		hosts := []report.Host{{StartWait: float64(i)}}
		array = append(array, &report.Report{Job: fmt.Sprint("slurm-", i), PartOf: "7", Member: fmt.Sprint("7_", i), Hosts: hosts, Notes: notes})
		steps = append(steps, &report.Report{Job: "slurm-7", Hosts: hosts, Notes: notes})
	}
	for name, all := range map[string][]*report.Report{"array": array, "steps": steps} {
		for _, v := range []Verbosity{Answer, Detail} {
			var text, page strings.Builder
			Print(&text, all, v)
			if err := Page(&page, all, v == Detail); err != nil {
				t.Fatal(err)
			}
			for _, got := range []string{text.String(), page.String()} {
				if strings.Count(got, "common note") != 1 || strings.Count(got, "rare note") != 1 {
					t.Errorf("%s at verbosity %d:\n%s", name, v, got)
				}
			}
		}
	}
}

func TestHeterogeneousJobGetsATotalAndEachComponent(t *testing.T) {
	all := []*report.Report{{Job: "slurm-200", Waiting: 3}, {Job: "slurm-201", Waiting: 4}}
	labelMembers(all[:1], "200+0")
	labelMembers(all[1:], "200+1")
	s := summarize(all, false)
	if len(s) != 1 || s[0].Total != "Job 200 waited 7.0 node-seconds in 2 stages." || len(s[0].Reports) != 2 {
		t.Errorf("%+v", s)
	}
}

func TestSummaryCountsTheCopiesOfAllMembers(t *testing.T) {
	for each, want := range map[int64]string{20e6: "", 40e6: "2.0 copies of app:1"} {
		var all []*report.Report
		for i := range 3 {
			r := &report.Report{Job: fmt.Sprint("slurm-", i), PartOf: "7", Member: fmt.Sprint("7_", i), Image: "app:1", Size: 60e6}
			r.Bytes.Origin = each
			all = append(all, r)
		}
		got := summarize(all, false)[0].Total
		if !strings.Contains(got, want) || strings.Contains(got, "copies") != (want != "") {
			t.Errorf("with %d bytes each: %s", each, got)
		}
	}
}

func TestLoopShowsItsSlowestStages(t *testing.T) {
	var all []*report.Report
	for i := range 40 {
		all = append(all, &report.Report{Job: "slurm-1", Image: fmt.Sprint("app:", i), Waiting: float64(i)})
	}
	all[3].Failed = 1
	var text strings.Builder
	Print(&text, all, Answer)
	for _, want := range []string{"780.0 node-seconds in 40 stages", "35 further stages", "app:3 ", "app:36 ", "app:39 "} {
		if !strings.Contains(text.String(), want) || strings.Contains(text.String(), "app:35 ") {
			t.Fatalf("no %q in %s", want, &text)
		}
	}
}

// Two jobs have each waited 4 s for the same 'muster stage'.
func TestJobHasItsOwnStageCommand(t *testing.T) {
	j := recordedJob{stagedJob: stagedJob{name: "slurm-2"}, hosts: []control.HostRecords{{Host: "n1"}}}
	for i, within := range []string{"slurm-1", "slurm-2"} {
		r := control.Record{
			ID: "muster-0/1", Job: "muster-0", Within: within, Hosts: []string{"n1"}, Began: time.Unix(1e9+60*int64(i), 0),
			State: control.HostState{Phase: control.PhaseDone, Took: 4 * time.Second},
		}
		j.stages, j.hosts[0].Records = []control.Record{r}, append(j.hosts[0].Records, r)
	}
	j.adoptStages()
	all, err := Query{}.reportsOf([]recordedJob{j})
	if err != nil || all[0].Job != "slurm-2" || all[0].Waiting != 4 {
		t.Errorf("%+v, %v", all, err)
	}
}
