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

func TestFirstTaskTellsOfRepeatsWithoutAHome(t *testing.T) {
	t.Setenv("XDG_STATE_HOME", "/proc/state")
	t.Setenv("SLURM_ARRAY_JOB_ID", "7")
	t.Setenv("SLURM_ARRAY_TASK_MIN", "1")
	for _, row := range []struct {
		task, count string
		tells       bool
	}{{"1", "3", true}, {"2", "3", false}, {"1", "1", false}} {
		t.Setenv("SLURM_ARRAY_TASK_ID", row.task)
		t.Setenv("SLURM_ARRAY_TASK_COUNT", row.count)
		if ClaimRepeatInArray("image", row.task != "1") != row.tells {
			t.Errorf("%+v", row)
		}
	}
}
