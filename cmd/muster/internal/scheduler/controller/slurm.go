package controller

import (
	"context"
	"errors"
	"fmt"
	"log/syslog"
	"os"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/job"
	"github.com/muster-hpc/muster/jobhooks"
)

// Slurm holds a job's nodes while the controller's hooks run, so these only notify the nodes. Without an agent on the
// controller, nodes start fetching in their own prologs.
const (
	announceTimeout = time.Second // the agent carries on afterwards
	// arrayTimeout applies to array tasks. Only the controller knows that a job is one, and a node that starts before it
	// is notified resolves the tag itself, possibly to another image than the other tasks.
	arrayTimeout = 15 * time.Second
)

// SlurmPrologCtld announces a job to its nodes, or holds it if its request is invalid.
func (r *Hooks) SlurmPrologCtld(ctx context.Context) error {
	return r.slurm.WithinTimeout(ctx, "Prolog", func(ctx context.Context) error {
		s, _, err := r.slurm.Job()
		if errors.Is(err, jobhooks.ErrImage) {
			o := jobhooks.Outcome{Code: control.CodeUsage, Text: err.Error()}
			r.Logf("job %s: %s", s.ID, jobhooks.Message(s.Job, o))
			return r.slurm.ApplyVerdict(ctx, s.Job, jobhooks.Hold, o)
		}
		if err == nil {
			r.notifyFromController(ctx, notice{Event: jobAllocated, Job: s.Job})
		}
		return nil
	})
}

// SlurmEpilogCtld withdraws a job's announcement.
func (r *Hooks) SlurmEpilogCtld(ctx context.Context) error {
	return r.slurm.WithinTimeout(ctx, "Epilog", func(ctx context.Context) error {
		if s, _, err := r.slurm.Job(); err == nil {
			r.notifyFromController(ctx, notice{Event: jobEnded, Job: s.Job})
		}
		return nil
	})
}

func (r *Hooks) notifyFromController(ctx context.Context, n notice) {
	if _, err := os.Stat(r.Agent.Socket); err != nil {
		_ = os.Remove(r.records.Path(n.Job.Stage()) + job.AnnouncedSuffix)
		return
	}
	n.Timeout = announceTimeout
	if n.Job.Array != "" {
		n.Timeout = arrayTimeout
	}
	if err := r.notify(ctx, n); err != nil {
		text := fmt.Sprintf("job %s: its nodes were not notified: %v", n.Job.ID, err)
		r.Logf("%s", text)
		// slurmctld discards the output of a hook that succeeds.
		if log, err := syslog.New(syslog.LOG_DAEMON, "muster"); err == nil {
			_ = log.Warning(text)
			_ = log.Close()
		}
	}
}
