package hooks

import (
	"context"
	"errors"
	"os"
	"time"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/lazyfs/mountd"
)

// epilogTimeout limits releasing a job. A mount that is still busy is detached long before.
const epilogTimeout = 40 * time.Second

// releaseJob removes everything that a job had on this node. If the agent is down, it unmounts the image itself.
func (r *Runner) releaseJob(ctx context.Context, j jobhooks.Job) {
	ctx, cancel := context.WithTimeout(ctx, epilogTimeout)
	defer cancel()
	defer r.removeContainers(j)
	n, err := readRecord(r.recordPath(j.Stage()))
	if err != nil {
		r.logf("job %s: %v", j.ID, err)
	}
	c, err := r.agentClient()
	if err == nil {
		defer c.Close()
		if os.Geteuid() == 0 { // only root may report tasks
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
				return // keep the record for a later attempt
			}
			agent.RemoveMountDir(n.Rootfs)
		}
	}
	r.removeRecord(j.Stage())
}
