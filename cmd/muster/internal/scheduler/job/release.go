package job

import (
	"context"
	"errors"
	"time"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/lazyfs/mountd"
)

// ReleaseTimeout limits releasing a job. A mount that is still busy is detached long before.
const ReleaseTimeout = 40 * time.Second

// Release removes everything that a job had on this node. If the agent is down, it unmounts the images itself.
func Release(ctx context.Context, c *hook.Call, j jobhooks.Job) {
	ctx, cancel := context.WithTimeout(ctx, ReleaseTimeout)
	defer cancel()
	records, stager := RecordsOf(c), StagerOf(c)
	defer RemoveContainers(c, j)
	n, _ := ReadRecord(records.Path(j.Stage())) // Records.Remove reports an unreadable one
	err := stager.ReportTasks(ctx, control.TasksRequest{Job: j.Stage()}, AgentTimeout)
	if err == nil {
		err = stager.Unstage(ctx, control.UnstageRequest{Job: j.Stage(), Here: true, Spare: true, Over: true})
	}
	if err != nil {
		c.Logf("job %s: %v", j.ID, err)
		if err := unmountAll(ctx, append(agentMounts(c, j), n.Rootfs)); err != nil {
			c.Logf("job %s: %v", j.ID, err)
			return // keep the record for a later attempt
		}
	}
	records.Remove(j.Stage())
}

// agentMounts returns the job's mounts from the agent's records, which alone have what steps have mounted.
func agentMounts(c *hook.Call, j jobhooks.Job) []string {
	cache, err := c.StoreDir()
	if err != nil {
		c.Logf("job %s: %v", j.ID, err)
		return nil
	}
	return agent.MountsOf(c.Agent.Socket, cache, j.Stage())
}

// unmountAll removes those of an agent's mounts that still exist.
func unmountAll(ctx context.Context, dirs []string) error {
	var errs []error
	for _, dir := range dirs {
		if _, err := lazyfs.Mounted(dir); dir == "" || err != nil {
			continue
		}
		if _, err := mountd.Remove(ctx, dir); err != nil {
			errs = append(errs, err)
			continue
		}
		agent.RemoveMountDir(dir)
	}
	return errors.Join(errs...)
}
