package container

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/agent/origin"
)

func TestLaunchers(t *testing.T) {
	for _, c := range []struct {
		name, forwarded, dropped string
		rank                     bool
	}{
		{"shell", "", "OMP_NUM_THREADS=2", false},
		{"batch script", "", "SLURM_JOB_ID=1 SLURM_PROCID=0 SLURM_NTASKS=4", false},
		{"salloc shell", "", "SLURM_STEP_ID=4294967290", false},
		{"srun --pty", "SLURM_STEP_ID=0 SLURM_STEP_NUM_TASKS=1", "", false},
		{"srun", "SLURM_STEP_ID=0 SLURM_STEP_NUM_TASKS=2 CUDA_VISIBLE_DEVICES=1", "PATH=/host", true},
		{"heterogeneous", "SLURM_STEP_ID=0 SLURM_STEP_NUM_TASKS=1 SLURM_HET_SIZE=2", "", true},
		{"hydra in a step", "PMI_FD=6 PMI_SIZE=2 SLURM_STEP_NUM_TASKS=1", "I_MPI_ROOT=/opt FI_PROVIDER_PATH=/opt", true},
		{"PMIx in a step", "PMIX_RANK=0 SLURM_STEP_NUM_TASKS=1", "PMIX_INSTALL_PREFIX=/opt", true},
		{"flux", "FLUX_TASK_RANK=0 FLUX_JOB_SIZE=2", "", true},
		{"torchrun", "TORCHELASTIC_RUN_ID=none RANK=1 WORLD_SIZE=2", "", true},
	} {
		p, err := newPlan(Request{TTY: "false"}, strings.Fields(c.forwarded+" "+c.dropped))
		spec, specErr := p.spec(origin.Config{})
		if got := strings.Join(spec.Command.Env, " "); err != nil || specErr != nil || got != c.forwarded || p.rank != c.rank {
			t.Errorf("%s: rank %v with %q, %v", c.name, p.rank, got, err)
		}
	}
}

func TestOverrides(t *testing.T) {
	image := origin.Config{Entrypoint: []string{"init"}, Cmd: []string{"cmd"}, Env: []string{"A=1"}, WorkingDir: "/w"}
	for want, r := range map[string]Request{
		"[init cmd] [A=1] /w":    {},
		"[init arg] [A=1] /x":    {Args: []string{"arg"}, Workdir: "/x"},
		"[other] [A=1] /w":       {Entrypoint: "other", HasEntrypoint: true},
		"[arg] [A=1] /w":         {HasEntrypoint: true, Args: []string{"arg"}},
		"[init cmd] [B=2 C=] /w": {Env: []string{"A", "B", "C="}},
	} {
		r.TTY = "false"
		p, err := newPlan(r, []string{"B=2"})
		spec, specErr := p.spec(image)
		if c := spec.Command; err != nil || specErr != nil || fmt.Sprintf("%v %v %v", c.Args, c.Env, c.Dir) != want {
			t.Errorf("%+v, %v; want %s", c, err, want)
		}
	}
}

func TestBindListsAndNamesWithCommas(t *testing.T) {
	dir := t.TempDir()
	if err := os.Mkdir(dir+"/a,b", 0o755); err != nil {
		t.Fatal(err)
	}
	t.Chdir(dir)
	for flag, want := range map[string]string{
		"/in:/a,b":      "[/in:/a,b]",
		"/in:/a,./b:/b": "[/in:/a " + dir + "/b:/b]",
		"/out:/o,/data": "[/out:/o /data:/data]",
		dir + "/a,b:/x": "[" + dir + "/a,b:/x]",
	} {
		p, err := newPlan(Request{TTY: "false", Binds: []string{flag}}, nil)
		if got := fmt.Sprint(p.options.Binds); err != nil || got != want {
			t.Errorf("--bind %s gives %s, %v", flag, got, err)
		}
	}
}
