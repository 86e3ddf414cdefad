package launch

import (
	"fmt"
	"os"
)

// A Step is a parallel launch that has a unique ID from its scheduler: a Slurm job step or a Flux job.
type Step struct {
	Job string // the job's name, as in Launch.Job
	ID  string // identifies the step, and is the same on all nodes
	// Task identifies the task that this process belongs to. It is empty in an image server, which serves all tasks of its node.
	Task string
}

// CurrentStep returns the multi-node step that this process belongs to. It uses only the environment and the host name, and runs
// no external command. It reports false for a launch by mpirun, which has no ID that all nodes know.
func CurrentStep() (_ Step, ok bool) {
	env := Environment(os.Environ())
	hostname, _ := os.Hostname()
	s := Step{Job: env.jobName()}
	if env.isFluxParallel() {
		s.ID, s.Task = fmt.Sprint(env.Matching("FLUX_JOB_ID", "FLUX_JOB_ID_PATH")), env.Get("FLUX_TASK_RANK")
	} else if l := detect(env, hostname); l.Step != "" {
		s.ID, s.Task = fmt.Sprint(l.Step, l.Nodes, env.Matching("SLURM_RESTART_COUNT", "SLURM_CLUSTER_NAME")), env.Get("SLURM_PROCID")
	}
	if _, isServer := ServerOf(os.Args[0]); isServer {
		s.Task = ""
	}
	return s, s.ID != ""
}
