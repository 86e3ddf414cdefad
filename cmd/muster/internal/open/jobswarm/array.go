package jobswarm

import (
	"context"
	"errors"
	"io/fs"
	"os"

	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
)

// InArray reports whether this process belongs to a Slurm job array.
func InArray() bool { return ArrayJob(os.Getenv) != "" }

// ArrayJob returns the name of a process's Slurm job array, or "". One of the array's tasks has the same name.
func ArrayJob(getenv func(string) string) string {
	if id := getenv("SLURM_ARRAY_JOB_ID"); id != "" {
		return "slurm-" + id
	}
	return ""
}

// OnceInArray lets the first task of a Slurm job array call fetch, while the others wait for it as for a peer. They call fetch only
// if that takes too long.
func OnceInArray(ctx context.Context, subject string, fetch func()) {
	Once(ctx, ArrayJob(os.Getenv), subject, peerWait, func() string { fetch(); return "" })
}

func claimInArray(subject string) error {
	return claim(launch.Launch{Job: ArrayJob(os.Getenv)}, arraySubject(subject))
}

func arraySubject(subject string) string { return "array " + subject }

// ClaimRepeatInArray reports whether this task is to say that each node of its array does the same work. That falls to the second node's
// first task or, if the home directory is read-only, to the array's first task.
func ClaimRepeatInArray(subject string, isFirstOnNode bool) bool {
	err := claimInArray("writable")
	if err != nil && !errors.Is(err, fs.ErrExist) {
		isFirstTask := os.Getenv("SLURM_ARRAY_TASK_ID") == os.Getenv("SLURM_ARRAY_TASK_MIN")
		return isFirstTask && os.Getenv("SLURM_ARRAY_TASK_COUNT") != "1"
	}
	if !isFirstOnNode {
		return false
	}
	isFirstNode := claimInArray(subject) == nil
	if isFirstNode {
		return false
	}
	return claimInArray(subject+"repeated") == nil
}
