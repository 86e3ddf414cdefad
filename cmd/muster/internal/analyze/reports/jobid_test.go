package reports

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/agent/control"
)

const (
	squeueOutput = "106_[4-9]|106|\n106_3|109|n3\n200+0|200|n[1-2]\n200+1|201|n3\n300|300|n1"
	sacctOutput  = "106_1|107|n1\n106_3|109|n3\n50_7|58|n2"
)

func TestJobIDs(t *testing.T) {
	q := Query{Slurm: func(_ context.Context, client string, _ ...string) (string, error) {
		return map[string]string{"squeue": squeueOutput, "sacct": sacctOutput}[client], nil
	}}
	for id, want := range map[string]string{
		"300":       "[{slurm-300 [n1] }]",
		"300.batch": "[{slurm-300 [n1] }]",
		"106":       "[{slurm-109 [n3] 106_3} {slurm-107 [n1] 106_1}]",
		"106_1":     "[{slurm-107 [n1] 106_1}]",
		"109":       "[{slurm-109 [n3] 106_3}]",
		"50_7.0":    "[{slurm-58 [n2] 50_7}]",
		"200":       "[{slurm-200 [n1 n2] 200+0} {slurm-201 [n3] 200+1}]",
		"200+1":     "[{slurm-201 [n3] 200+1}]",
		"400+2":     "[{slurm-402 [] }]", // forgotten by Slurm
		"ƒ2r8M74B":  "[{flux-f2r8M74B [] }]",
		"f2r8M74B":  "[{flux-f2r8M74B [] }]",
		"58":        "[{flux-f21 [n2] }]",
	} {
		if got := fmt.Sprint(q.meanings(t.Context(), id)); !strings.Contains(got, want) {
			t.Errorf("%s: got %s, want %s", id, got, want)
		}
	}
}

func FuzzParseJobs(f *testing.F) {
	f.Add("106", squeueOutput+"\n"+sacctOutput)
	f.Fuzz(func(t *testing.T, id, lines string) {
		for _, j := range parseJobs(id, lines) {
			if strings.Trim(j.name, "0123456789") != "slurm-" {
				t.Errorf("%+v", j)
			}
		}
	})
}

func TestKeepOwn(t *testing.T) {
	events := func() []control.RecordsEvent {
		return []control.RecordsEvent{
			{Stages: []control.Record{{ID: "ada", UID: 1}, {ID: "bob", UID: 2}}},
			{Hosts: []control.HostRecords{{Records: []control.Record{{ID: "ada", UID: 1}, {ID: "bob", UID: 2}}, Earlier: []control.Earlier{{Job: "bob"}}}}},
		}
	}
	own := events()
	if err := keepOwn(own, 1, "job"); err != nil || strings.Count(fmt.Sprint(own), "ada") != 2 || strings.Contains(fmt.Sprint(own), "bob") {
		t.Errorf("%v, %v", err, own)
	}
	if err := keepOwn(events(), 3, "job"); !isNotFound(err) {
		t.Errorf("another user's job: %v", err)
	}
}
