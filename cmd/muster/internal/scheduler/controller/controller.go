// Package controller announces a job to its nodes, so that they start fetching before their prologs.
package controller

import (
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/job"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/queue"
)

// Hooks are those that run on the scheduler's own node.
type Hooks struct {
	*hook.Call
	records job.Records
	slurm   queue.Slurm
}

// New returns the hooks for one call.
func New(c *hook.Call) *Hooks {
	return &Hooks{Call: c, records: job.RecordsOf(c), slurm: queue.Slurm{Call: c}}
}
