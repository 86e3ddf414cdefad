package jobswarm

import (
	"context"
	"os"

	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
)

// InArray reports whether this process belongs to a Slurm job array.
func InArray() bool { return ArrayJob(os.Getenv) != "" }

// HasSiblings reports whether this process belongs to a Slurm job array with other tasks.
func HasSiblings() bool { return InArray() && os.Getenv("SLURM_ARRAY_TASK_COUNT") != "1" }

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

// ClaimRepeatInArray reports whether a node is to say that each node of its array does the same work. Each node calls it once. That
// falls to the second node or, if the home directory is read-only, to each.
func ClaimRepeatInArray(subject string) bool {
	isSecond, isKnown := claimSecond(launch.Launch{Job: ArrayJob(os.Getenv)}, arraySubject(subject))
	if isKnown {
		return isSecond
	}
	return os.Getenv("SLURM_ARRAY_TASK_COUNT") != "1"
}
