package jobswarm

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/muster-hpc/muster/agent/store"
)

func TestDetectsLaunch(t *testing.T) {
	nodeFile := filepath.Join(t.TempDir(), "nodes")
	if err := os.WriteFile(nodeFile, []byte("\ufeffn2.site\r\nn1.site\r\nn2.site\r\n"), 0o644); err != nil {
		t.Fatal(err)
	}
	const (
		alone   = "{slurm-7  []  }"
		batch   = "SLURM_JOB_ID=7 SLURM_JOB_NODELIST=n[1-3] "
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
		batch + "PMI_SIZE=2 MPI_LOCALNRANKS=2":                                                alone,
		batch + "SLURM_STEP_ID=0 SLURM_STEP_NODELIST=n[1-3] FLUX_JOB_ID=f1 FLUX_JOB_NNODES=1": "{flux-f1  []  }",
		openMPI + "PBS_JOBID=9.pbs PBS_NODEFILE=" + nodeFile:                                  "{9.pbs  [n1.site n2.site] n2.site }",
		openMPI + "PBS_JOBID=9.pbs PBS_NODEFILE=/no/such/file":                                "{9.pbs  []  }",
		"PBS_JOBID=9.pbs PBS_NODEFILE=" + nodeFile:                                            "{9.pbs  []  }",
	} {
		got := detect(strings.Fields(env), "n2.fabric")
		if fmt.Sprint(got) != want {
			t.Errorf("%s: %v, want %s", env, got, want)
		}
	}
}

func TestConcurrentTasksGetOneSecret(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("XDG_CONFIG_HOME", dir)
	secrets := make([][]byte, 16)
	var wg sync.WaitGroup
	for i := range secrets {
		wg.Go(func() { secrets[i], _ = Secret() })
	}
	wg.Wait()
	for _, s := range secrets {
		if len(s) != secretSize || !bytes.Equal(s, secrets[0]) {
			t.Fatalf("%x", secrets)
		}
	}
	if files, _ := os.ReadDir(dir + "/muster"); len(files) != 1 {
		t.Errorf("files: %v", files)
	}
	if err := os.Chmod(dir+"/muster/job-secret", 0o640); err != nil {
		t.Fatal(err)
	}
	if _, err := Secret(); err == nil {
		t.Error("a secret that others can read is used")
	}
}

func TestLaunchJoinsOnlyOnce(t *testing.T) {
	cache, err := store.Open(t.TempDir(), store.Options{AllowNetwork: true})
	if err != nil {
		t.Fatal(err)
	}
	defer cache.Close()
	if !firstUse(cache, "step 1") || firstUse(cache, "step 1") || !firstUse(cache, "step 2") {
		t.Error("want one use of each step")
	}
}
