package hooks

import (
	"context"
	"errors"
	"time"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/lazyfs/mountd"
)

// epilogTimeout limits releasing a job. A mount that is still busy is detached long before.
const epilogTimeout = 40 * time.Second

// releaseJob removes everything that a job had on this node. If the agent is down, it unmounts the images itself.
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
		if err := unmountAll(ctx, append(r.agentMounts(j), n.Rootfs)); err != nil {
			r.logf("job %s: %v", j.ID, err)
			return // keep the record for a later attempt
		}
	}
	r.removeRecord(j.Stage())
}

// agentMounts returns the job's mounts from the agent's records, which alone have what steps have mounted.
func (r *Runner) agentMounts(j jobhooks.Job) []string {
	cache, err := r.StoreDir()
	if err != nil {
		r.logf("job %s: %v", j.ID, err)
		return nil
	}
	return agent.MountsOf(r.Agent.Socket, cache, j.Stage())
}

// unmountAll removes those of an agent's mounts that still exist.
func unmountAll(ctx context.Context, dirs []string) error {
	var errs []error
	for _, dir := range dirs {
		if _, err := lazyfs.Mounted(dir); dir == "" || err != nil {
			continue
		}
		if _, err := mountd.Unmount(ctx, dir); err != nil {
			errs = append(errs, err)
			continue
		}
		agent.RemoveMountDir(dir)
	}
	return errors.Join(errs...)
}
