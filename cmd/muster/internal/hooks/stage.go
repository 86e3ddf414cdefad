package hooks

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/jobhooks"
)

// parsesAsReference is the parser that jobhooks.CheckImage takes.
func parsesAsReference(s string) error {
	_, err := origin.ParseReference(strings.Replace(s, "~/", "/", 1)) // a prolog has no home directory; see expandHome
	return err
}

// stageJob has the agent stage a job's image on this node. It returns when the image is as ready as requested, on
// failure, or at the deadline, after which staging continues.
func (r *Runner) stageJob(ctx context.Context, j jobhooks.Job, secret map[string]string, deadline time.Duration, each func(control.HostState)) jobhooks.Outcome {
	began := time.Now()
	var o jobhooks.Outcome
	ctx, cancel := context.WithTimeout(ctx, deadline)
	defer cancel()
	q := control.StageRequest{
		Job: j.Stage(), Image: j.Image, Hosts: j.Hosts, Ready: j.Ready, UID: int64(j.UID), GID: int64(j.GID),
		Here: true, Secret: secret, Revision: j.Revision,
	}
	report, err := r.Client.Stage(ctx, q, func(e control.StageEvent) {
		for _, h := range e.Hosts {
			o.Mount, o.Ready = h.Mount, h.Ready
			if each != nil {
				each(h)
			}
		}
	})
	o.Took = time.Since(began)
	o.Late = err != nil && (ctx.Err() != nil || errors.Is(err, context.DeadlineExceeded)) // staging continues
	if err == nil && report != nil {
		o.Over = slices.ContainsFunc(report.Hosts, func(h control.HostState) bool { return h.Over })
		err = stageFailure(report)
	}
	if err != nil && !o.Late && !o.Over {
		o.Code, o.Text = r.ExitCode(err), err.Error()
	}
	return o
}

// stageFailure returns the error of the first node that has failed.
func stageFailure(report *control.Report) error {
	for _, h := range report.Hosts {
		if h.Phase == control.PhaseFailed {
			return &control.Error{Text: h.Error, Code: max(h.Code, 1)}
		}
	}
	return nil
}

// notStaged reports whether the agent has answered that it does not have a job or its image.
func notStaged(err error) bool {
	said, ok := errors.AsType[*control.Error](err)
	return ok && said.Code == control.CodeNotFound
}

// unstage releases a job. It is no error if nothing was staged.
func (r *Runner) unstage(ctx context.Context, q control.UnstageRequest) error {
	if _, err := r.Client.Unstage(ctx, q); !notStaged(err) {
		return err
	}
	return nil
}
