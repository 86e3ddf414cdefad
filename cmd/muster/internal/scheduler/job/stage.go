package job

import (
	"cmp"
	"context"
	"errors"
	"math"
	"os"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/lazyfs"
)

// A Stager makes a hook's requests to the node's agent.
type Stager struct {
	Client   *control.Client
	ExitCode func(error) int
	Pull     control.Pull // for jobs without a policy of their own
	ForStep  bool         // see control.StageRequest
	// SharedDir is true if the image is a shared directory. Each node's mount must then match that node's own view of the directory.
	// Staging does not wait for an agent to restart, because the job can read the original directory instead.
	SharedDir bool
	// Step and Since tell reports which step is waiting, and since when. Without Since, it waits from the call of Stage.
	Step  string
	Since time.Time
	// CredentialHelper is the part of that wait in which the user's helper ran.
	CredentialHelper time.Duration
}

// StagerOf returns the Stager of a hook.
func StagerOf(c *hook.Call) Stager {
	return Stager{Client: c.Client, ExitCode: c.ExitCode, Pull: c.PullPolicy()}
}

const (
	AgentTimeout = 5 * time.Second // of a short question to the agent
	TasksTimeout = time.Second     // of the last one of a prolog, whose deadline may be over
	OutagePause  = 5 * time.Second // between attempts; the agent backs off within each
)

// ReportTasks tells the agent that a job's tasks are starting or have ended. Only root may.
func (a Stager) ReportTasks(ctx context.Context, q control.TasksRequest, timeout time.Duration) error {
	if os.Geteuid() != 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return a.Client.Tasks(ctx, q)
}

// AgentRestartTimeout is how long a hook waits for an agent that is being restarted or upgraded.
const AgentRestartTimeout = 10 * time.Second

// Stage has the agent stage a job's image on this node. It returns when the image is as ready as requested, on
// failure, or at the deadline, after which staging continues.
func (a Stager) Stage(ctx context.Context, j jobhooks.Job, secret map[string]string, deadline time.Duration, each func(control.HostState)) jobhooks.Outcome {
	ctx, cancel := context.WithTimeout(ctx, deadline)
	defer cancel()
	began := time.Now()
	a.Since = cmp.Or(a.Since, began)
	heard := began // from the agent
	var o jobhooks.Outcome
	for {
		answered := false
		now := a.request(ctx, j, secret, func(h control.HostState) {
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
		if o.Code != jobhooks.CodeNoAgent || a.SharedDir || ctx.Err() != nil || time.Since(heard) > min(AgentRestartTimeout, deadline/2) {
			return o
		}
		time.Sleep(AgentRestartTimeout / 20)
	}
}

// request makes one request to the agent.
func (a Stager) request(ctx context.Context, j jobhooks.Job, secret map[string]string, each func(control.HostState)) jobhooks.Outcome {
	var o jobhooks.Outcome
	q := control.StageRequest{
		Job: j.Stage(), Image: j.Image, Hosts: j.Hosts, Ready: j.Ready, UID: int64(j.UID), GID: int64(j.GID),
		Here: true, Secret: secret, Revision: j.Revision, OwnFiles: a.SharedDir, Step: a.Step, Waited: time.Since(a.Since),
	}
	q.ForStep, q.CredentialHelper, q.Pull = a.ForStep, a.CredentialHelper, cmp.Or(j.Pull, a.Pull)
	q.TrustAttached = j.FromTag
	report, err := a.Client.Stage(ctx, q, func(e control.StageEvent) {
		for _, h := range e.Hosts {
			o.Mount, o.Ready, o.Offline, o.Fallback = h.Mount, h.Ready, h.Offline, h.Fallback
			each(h)
		}
	})
	o.Late = err != nil && (ctx.Err() != nil || errors.Is(err, context.DeadlineExceeded)) // staging continues
	if err == nil && report != nil {
		o.Over = slices.ContainsFunc(report.Hosts, func(h control.HostState) bool { return h.Over })
		err = StageFailure(report)
	}
	if err != nil && !o.Late && !o.Over {
		o.Code, o.Text = a.ExitCode(err), err.Error()
	}
	return o
}

// Judge returns the verdict on an outcome, however often the job has been requeued.
func (a Stager) Judge(ctx context.Context, j jobhooks.Job, o jobhooks.Outcome) jobhooks.Verdict {
	p := jobhooks.Policy{Retries: math.MaxInt}
	switch o.Code {
	case 0, control.CodeUsage, control.CodeNotFound, control.CodeUnauthorized, control.CodeUnreachable:
	case jobhooks.CodeNoAgent:
		p.NodeFaulty = true
	default:
		ctx, cancel := context.WithTimeout(ctx, TasksTimeout)
		defer cancel()
		s, err := a.Client.Status(ctx, control.StatusRequest{Job: j.Stage()})
		p.NodeFaulty = errors.Is(err, control.ErrNoAgent) || s.Node != nil && s.Node.Fault != nil
		p.NodeCannot = lazyfs.CheckFUSE() != nil
	}
	return jobhooks.Judge(j, o, p)
}

// StageFailure returns the error of the first node that has failed.
func StageFailure(report *control.Report) error {
	for _, h := range report.Hosts {
		if h.Phase == control.PhaseFailed {
			return &control.Error{Text: h.Error, Code: max(h.Code, 1)}
		}
	}
	return nil
}

// NotStaged reports whether the agent has answered that it does not have a job or its image.
func NotStaged(err error) bool {
	said, ok := errors.AsType[*control.Error](err)
	return ok && said.Code == control.CodeNotFound
}

// Unstage releases a job. It is no error if nothing was staged.
func (a Stager) Unstage(ctx context.Context, q control.UnstageRequest) error {
	if _, err := a.Client.Unstage(ctx, q); !NotStaged(err) {
		return err
	}
	return nil
}

// RetryOutage repeats an attempt while it reports a registry outage, until ctx ends.
func RetryOutage(ctx context.Context, attempt func() (outage bool)) {
	for attempt() {
		select {
		case <-time.After(OutagePause):
		case <-ctx.Done():
			return
		}
	}
}
