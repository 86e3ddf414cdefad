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

func TestOnlyArraysAreToldOfArchives(t *testing.T) {
	array := map[string]string{"SLURM_ARRAY_JOB_ID": "7", "SLURM_ARRAY_TASK_COUNT": "3"}
	for image, isArchive := range map[string]bool{
		"/images/app.tar": true, "oci-archive:/images/app": true, "/images/app.sif": false, "/images/sandbox": false, "localhost/app:1": false,
	} {
		inArray := RepeatedArchive(func(name string) string { return array[name] }, image)
		alone := RepeatedArchive(func(string) string { return "" }, image)
		if (inArray != "") != isArchive || alone != "" {
			t.Errorf("%s: an array is told %q, and a single job %q", image, inArray, alone)
		}
	}
}
