// Package jobswarm lets the tasks of one job share a pull without any daemon. Each node derives the same ports and keys
// from the job's node list and a secret in the user's home directory, so they need no shared file for the job.
package jobswarm

import (
	"cmp"
	"context"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/input"
	"github.com/muster-hpc/muster/jobhooks/hostlist"
)

// A Launch is a parallel start of a command on several nodes.
type Launch struct {
	Job   string // the scheduler's ID
	Step  string // empty if the launcher has none
	Nodes []string
	Self  string
}

// fluxTimeout bounds the question to the node's Flux broker.
const fluxTimeout = 5 * time.Second

// Detect returns the launch that this process is a task of, or nil if there is none or it has one node.
func Detect(environ []string) *Launch {
	hostname, _ := os.Hostname()
	return detect(func(name string) string { return runtime.Getenv(environ, name) }, hostname)
}

func detect(env func(string) string, hostname string) *Launch {
	// mpirun's helpers may be job steps on only some of its nodes, so its ranks go by the whole allocation.
	ranks, here := cmp.Or(env("OMPI_COMM_WORLD_SIZE"), env("PMI_SIZE")), cmp.Or(env("OMPI_COMM_WORLD_LOCAL_SIZE"), env("MPI_LOCALNRANKS"))
	mpirun := ranks != "" && here != ""
	if mpirun && ranks == here {
		return nil
	}
	var l Launch
	var err error
	switch {
	case env("FLUX_JOB_ID") != "" && !mpirun:
		if n, _ := strconv.Atoi(env("FLUX_JOB_NNODES")); n > 1 {
			l.Job = env("FLUX_JOB_ID")
			l.Nodes, err = fluxNodes(l.Job)
		}
	case env("SLURM_STEP_NODELIST") != "" && !mpirun:
		l.Job, l.Step = env("SLURM_JOB_ID"), env("SLURM_STEP_ID")
		l.Nodes, err = hostlist.Expand(env("SLURM_STEP_NODELIST"))
	case env("SLURM_JOB_NODELIST") != "" && mpirun:
		l.Job = env("SLURM_JOB_ID")
		l.Nodes, err = hostlist.Expand(env("SLURM_JOB_NODELIST"))
	case env("PBS_NODEFILE") != "" && (mpirun || env("PALS_RANKID") != ""):
		l.Job = env("PBS_JOBID")
		l.Nodes, err = fileNodes(env("PBS_NODEFILE"))
	}
	if err != nil || len(l.Nodes) < 2 {
		return nil
	}
	l.Self = selfAmong(l.Nodes, hostname, env("SLURMD_NODENAME"))
	if l.Self == "" {
		return nil
	}
	return &l
}

// selfAmong returns this node's entry in nodes. The host name comes first: mpirun may pass on another node's variables.
func selfAmong(nodes []string, names ...string) string {
	short := func(name string) string { return strings.SplitN(name, ".", 2)[0] }
	for _, name := range names {
		if slices.Contains(nodes, name) {
			return name
		}
		if i := slices.IndexFunc(nodes, func(node string) bool { return short(node) == short(name) }); i >= 0 {
			return nodes[i]
		}
	}
	return ""
}

func fluxNodes(job string) ([]string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), fluxTimeout)
	defer cancel()
	out, err := exec.CommandContext(ctx, "flux", "hostlist", job).Output()
	if err != nil {
		return nil, err
	}
	return hostlist.Expand(strings.TrimSpace(string(out)))
}

// fileNodes reads a file that names a node once for each of its tasks.
func fileNodes(file string) ([]string, error) {
	text, err := input.ReadText(file)
	if err != nil {
		return nil, err
	}
	nodes, err := hostlist.ParseFile(string(text))
	slices.Sort(nodes)
	return slices.Compact(nodes), err
}
