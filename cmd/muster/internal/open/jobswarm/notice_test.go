package jobswarm

import (
	"os"
	"testing"

	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
)

func TestRequeuedJobIsToldAgain(t *testing.T) {
	t.Setenv("XDG_STATE_HOME", t.TempDir())
	job := launch.Launch{Job: "7"}
	for _, restarts := range []string{"", "1"} {
		t.Setenv("SLURM_RESTART_COUNT", restarts)
		if first, second := ClaimNotice(job, "outage"), ClaimNotice(job, "outage"); !first || second {
			t.Errorf("after %q restarts, the first task tells: %v, and the second: %v", restarts, first, second)
		}
	}
}

func TestArrayIsToldOfAFallbackOnce(t *testing.T) {
	t.Setenv("XDG_STATE_HOME", t.TempDir())
	t.Setenv("SLURM_ARRAY_JOB_ID", "7")
	for i, task := range []string{"slurm-7", "slurm-8", "slurm-9"} {
		byCommand, byHook := ClaimFallback(launch.Launch{Job: task}, "one image"), !WasTold(os.Getenv, task, "another")
		if isFirst := i == 0; byCommand != isFirst || byHook != isFirst {
			t.Errorf("task %s: its command tells: %v, and its hook: %v", task, byCommand, byHook)
		}
	}
}

func TestArrayOfOneTaskRepeatsNothing(t *testing.T) {
	t.Setenv("XDG_STATE_HOME", "/proc/state")
	t.Setenv("SLURM_ARRAY_JOB_ID", "7")
	for count, tells := range map[string]bool{"1": false, "3": true} {
		t.Setenv("SLURM_ARRAY_TASK_COUNT", count)
		if ClaimRepeatInArray("image") != tells {
			t.Errorf("%s tasks with a read-only home: want %v", count, tells)
		}
	}
}
