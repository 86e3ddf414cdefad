package hooks

import (
	"context"
	"errors"
	"os"
	"time"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/slurm"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/lazyfs/mountd"
)

// epilogTimeout is how long releasing may take: a mount whose last user does not let go is detached long before.
const epilogTimeout = 40 * time.Second

// SlurmEpilog releases, and never fails: that would cost the node its place for something that the next epilog, or the agent, puts right.
func (r *Runner) SlurmEpilog(ctx context.Context) error {
	j, err := slurm.Prolog(r.getenv, func(string) error { return nil })
	if errors.Is(err, jobhooks.ErrEnvironment) {
		r.logf("%v", err)
		return nil
	}
	r.releaseJob(ctx, j)
	return nil
}

// releaseJob ends everything that a job had on this node. Without an agent the mount is taken away all the same; the next agent finds that
// it is gone.
func (r *Runner) releaseJob(ctx context.Context, j jobhooks.Job) {
	ctx, cancel := context.WithTimeout(ctx, epilogTimeout)
	defer cancel()
	n, err := readRecord(r.recordPath(j.Stage()))
	if err != nil {
		r.logf("job %s: %v", j.ID, err)
	}
	c, err := r.agentClient()
	if err == nil {
		defer c.Close()
		if os.Geteuid() == 0 { // only root tells of tasks: a Flux of a user's own leaves the agent to think that there are none
			short, stop := context.WithTimeout(ctx, agentTimeout)
			err = c.Tasks(short, control.TasksRequest{Job: j.Stage()})
			stop()
		}
	}
	if err == nil {
		_, err = c.Unstage(ctx, control.UnstageRequest{Job: j.Stage(), Here: true, Spare: true})
		var said *control.Error
		if errors.As(err, &said) && said.Code == exitNoImage { // nothing was staged
			err = nil
		}
	}
	if err != nil {
		r.logf("job %s: %v", j.ID, err)
		if _, mounted := lazyfs.Mounted(n.Rootfs); n.Rootfs != "" && mounted == nil {
			if _, err := mountd.Unmount(ctx, n.Rootfs); err != nil {
				r.logf("job %s: %v", j.ID, err)
				return // the note stays for who comes after
			}
			agent.RemoveMountDir(n.Rootfs)
		}
	}
	r.removeRecord(j.Stage())
}
