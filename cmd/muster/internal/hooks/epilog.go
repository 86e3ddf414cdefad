package hooks

import (
	"context"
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
	n, _ := readRecord(r.recordPath(j.Stage())) // removeRecord reports an unreadable one
	err := r.reportTasks(ctx, control.TasksRequest{Job: j.Stage()}, agentTimeout)
	if err == nil {
		err = r.unstage(ctx, control.UnstageRequest{Job: j.Stage(), Here: true, Spare: true})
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
