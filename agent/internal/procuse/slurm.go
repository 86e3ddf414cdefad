package procuse

import (
	"context"
	"strings"

	"github.com/prometheus/procfs"

	"github.com/muster-hpc/muster/internal/await"
)

// HasEnded reports whether this node runs Slurm, but no step of a Slurm job. job is named as in Query. If in doubt, it reports false.
func HasEnded(ctx context.Context, job string) bool {
	id, isSlurm := strings.CutPrefix(job, "slurm-")
	if !isSlurm {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	ended, err := await.Call(ctx, func() (bool, error) { return lacksSteps(procfs.DefaultMountPoint, id) })
	return ended && err == nil
}

func lacksSteps(proc, id string) (hasSlurm bool, _ error) {
	fs, err := procfs.NewFS(proc)
	if err != nil {
		return false, err
	}
	processes, err := fs.AllProcs()
	for _, p := range processes {
		switch name, _ := p.Comm(); name {
		case "slurmd":
			hasSlurm = true
		case "slurmstepd":
			title, _ := p.CmdLine() // such as "slurmstepd: [4711.batch]"
			if strings.Contains(strings.Join(title, " "), "["+id+".") {
				return false, nil
			}
		}
	}
	return hasSlurm, err
}
