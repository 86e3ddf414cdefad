package hooks

import (
	"context"
	"errors"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/lazyfs"
)

// parsesAsReference is the parser that jobhooks.CheckImage takes.
func parsesAsReference(s string) error {
	_, err := origin.ParseReference(strings.Replace(s, "~/", "/", 1)) // a prolog has no home directory; see expandHome
	return err
}

// agentRestartTimeout is how long a hook waits for an agent that is being restarted or upgraded.
const agentRestartTimeout = 10 * time.Second

// stageJob has the agent stage a job's image on this node. It returns when the image is as ready as requested, on
// failure, or at the deadline, after which staging continues.
func (r *Runner) stageJob(ctx context.Context, j jobhooks.Job, secret map[string]string, deadline time.Duration, each func(control.HostState)) jobhooks.Outcome {
	ctx, cancel := context.WithTimeout(ctx, deadline)
	defer cancel()
	began := time.Now()
	heard := began // from the agent
	var o jobhooks.Outcome
	for {
		answered := false
		now := r.requestStage(ctx, j, secret, func(h control.HostState) {
			answered = true
			if each != nil {
				each(h)
			}
		})
		if answered {
			heard = time.Now()
		}
		if stillDown := now.Late && o.Code == jobhooks.CodeNoAgent && !answered; !stillDown {
			o = now
		}
		o.Took = time.Since(began)
		if o.Code != jobhooks.CodeNoAgent || ctx.Err() != nil || time.Since(heard) > min(agentRestartTimeout, deadline/2) {
			return o
		}
		time.Sleep(agentRestartTimeout / 20)
	}
}

// requestStage makes one request to the agent.
func (r *Runner) requestStage(ctx context.Context, j jobhooks.Job, secret map[string]string, each func(control.HostState)) jobhooks.Outcome {
	var o jobhooks.Outcome
	q := control.StageRequest{
		Job: j.Stage(), Image: j.Image, Hosts: j.Hosts, Ready: j.Ready, UID: int64(j.UID), GID: int64(j.GID),
		Here: true, Secret: secret, Revision: j.Revision,
	}
	report, err := r.Client.Stage(ctx, q, func(e control.StageEvent) {
		for _, h := range e.Hosts {
			o.Mount, o.Ready = h.Mount, h.Ready
			each(h)
		}
	})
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

// judge returns the verdict on an outcome, however often the job has been requeued.
func (r *Runner) judge(ctx context.Context, j jobhooks.Job, o jobhooks.Outcome) jobhooks.Verdict {
	p := jobhooks.Policy{Retries: math.MaxInt}
	switch o.Code {
	case 0, control.CodeUsage, control.CodeNotFound, control.CodeUnauthorized, control.CodeUnreachable:
	case jobhooks.CodeNoAgent:
		p.NodeFaulty = true
	default:
		ctx, cancel := context.WithTimeout(ctx, tasksTimeout)
		defer cancel()
		s, err := r.Client.Status(ctx, control.StatusRequest{Job: j.Stage()})
		p.NodeFaulty = errors.Is(err, control.ErrNoAgent) || s.Node != nil && s.Node.Fault != nil
		p.NodeCannot = lazyfs.CheckFUSE() != nil
	}
	return jobhooks.Judge(j, o, p)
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
