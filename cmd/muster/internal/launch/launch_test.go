package launch

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

func TestDetectsLaunch(t *testing.T) {
	nodeFile := filepath.Join(t.TempDir(), "nodes")
	if err := os.WriteFile(nodeFile, []byte("\ufeffn2.site\r\nn1.site\r\nn2.site\r\n"), 0o644); err != nil {
		t.Fatal(err)
	}
	const (
		alone   = "{slurm-7  []  }"
		batch   = "SLURM_JOB_ID=7 SLURM_JOB_NODELIST=n[1-3] "
		het     = "SLURM_STEP_ID=0 SLURM_JOB_NODELIST_HET_GROUP_0=a[1-20] SLURM_JOB_NODELIST_HET_GROUP_1=n[1-3] "
		openMPI = "OMPI_COMM_WORLD_SIZE=6 OMPI_COMM_WORLD_LOCAL_SIZE=2 "
	)
	for env, want := range map[string]string{
		"":    "{  []  }",
		batch: alone,
		batch + "SLURM_STEP_ID=0 SLURM_STEP_NODELIST=n[1-2] PMI_SIZE=4":                       "{slurm-7 0 [n1 n2] n2 }",
		batch + "SLURM_STEP_ID=0 SLURM_STEP_NODELIST=n2":                                      alone,
		batch + "SLURM_STEP_ID=0 SLURM_STEP_NODELIST=a,b SLURMD_NODENAME=b":                   "{slurm-7 0 [a b] b }",
		batch + "SLURM_STEP_ID=0 SLURM_STEP_NODELIST=a,b":                                     alone,
		batch + openMPI + "SLURM_STEP_ID=0 SLURM_STEP_NODELIST=n[2-3] SLURMD_NODENAME=n1":     "{slurm-7  [n1 n2 n3] n2 }",
		batch + het + "SLURM_STEP_NODELIST=a[1-20],n[1-2]":                                    "{slurm-7 0+1 [n1 n2] n2 }",
		batch + het + "SLURM_STEP_NODELIST=a[1-20],n2":                                        alone,
		batch + "PMI_SIZE=2 MPI_LOCALNRANKS=2":                                                alone,
		batch + "SLURM_STEP_ID=0 SLURM_STEP_NODELIST=n[1-3] FLUX_JOB_ID=f1 FLUX_JOB_NNODES=1": "{flux-f1  []  }",
		openMPI + "PBS_JOBID=9.pbs PBS_NODEFILE=" + nodeFile:                                  "{9.pbs  [n1.site n2.site] n2.site }",
		openMPI + "PBS_JOBID=9.pbs PBS_NODEFILE=/no/such/file":                                "{9.pbs  []  }",
		"PBS_JOBID=9.pbs PBS_NODEFILE=" + nodeFile:                                            "{9.pbs  []  }",
	} {
		got := detect(strings.Fields(env), "n2.fabric")
		if fmt.Sprintf("{%s %s %v %s %s}", got.Job, got.Step, got.Nodes, got.Self, got.Instance) != want {
			t.Errorf("%s: %v, want %s", env, got, want)
		}
	}
}

// A task has looked up its image for 2 s, and waited 60 s for another task. 1 s more has passed.
func TestAgentIsToldOfAllEarlierWaits(t *testing.T) {
	now := time.Now()
	w := Waited{Since: now.Add(-63 * time.Second), Lookup: 2 * time.Second, OtherTask: time.Minute}
	if got := w.BesidesLookup(now); got != 61*time.Second {
		t.Errorf("got %v, want 61s", got)
	}
	w.EndSetup()
	if got := w.BesidesLookup(now); got != time.Minute {
		t.Errorf("without the setup: got %v, want 60s", got)
	}
}
