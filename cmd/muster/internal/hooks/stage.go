package hooks

import (
	"context"
	"errors"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/jobhooks"
)

// parsesAsReference is the parser that jobhooks.CheckImage takes.
func parsesAsReference(s string) error {
	_, err := origin.ParseReference(s)
	return err
}

// stageJob has the agent stage a job's image on this node. It returns when the image is as ready as requested, on
// failure, or at the deadline, after which staging continues.
func (r *Runner) stageJob(ctx context.Context, j jobhooks.Job, secret map[string]string, deadline time.Duration, each func(control.HostState)) jobhooks.Outcome {
	began := time.Now()
	var o jobhooks.Outcome
	failed := func(err error) jobhooks.Outcome {
		o.Code, o.Text, o.Took = r.ExitCode(err), err.Error(), time.Since(began)
		return o
	}
	c, err := r.agentClient()
	if err != nil {
		return failed(err)
	}
	defer c.Close()
	ctx, cancel := context.WithTimeout(ctx, deadline)
	defer cancel()
	q := control.StageRequest{
		Job: j.Stage(), Image: j.Image, Hosts: j.Hosts, Ready: j.Ready, UID: int64(j.UID), GID: int64(j.GID),
		Here: true, Secret: secret, Revision: j.Revision,
	}
	report, err := c.Stage(ctx, q, func(e control.StageEvent) {
		for _, h := range e.Hosts {
			o.Mount, o.Ready = h.Mount, h.Ready
			if each != nil {
				each(h)
			}
		}
	})
	if err == nil && report != nil {
		for _, h := range report.Hosts {
			if h.Over {
				o.Over, o.Took = true, time.Since(began)
				return o
			}
			if h.Phase == control.PhaseFailed {
				return failed(&control.Error{Text: h.Error, Code: max(h.Code, 1)})
			}
		}
	}
	if err != nil && (ctx.Err() != nil || errors.Is(err, context.DeadlineExceeded)) { // it goes on without us
		o.Late, o.Took = true, time.Since(began)
		return o
	}
	if err != nil {
		return failed(err)
	}
	o.Took = time.Since(began)
	return o
}
