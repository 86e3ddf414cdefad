// Package prolog has the agent mount a job's image on a node and writes the job's record, and releases both in the
// epilog. It runs as root.
//
// A prolog or epilog that fails drains its node, so they fail only if the node cannot mount anything. The agent runs
// Slurm's prologs and epilogs in its own process to save starting muster (server.go).
package prolog

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/jobopts"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/job"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/queue"
	"github.com/muster-hpc/muster/internal/sitepolicy"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/lazyfs"
)

// Hooks are a node's prologs and epilogs.
type Hooks struct {
	*hook.Call
	records job.Records
	stager  job.Stager
	lookup  job.Lookup
	slurm   queue.Slurm
}

// New returns the hooks for one call.
func New(c *hook.Call) *Hooks {
	lookup := job.Lookup{Program: c.Program, CertsDir: c.Origin.CertsDir}
	return &Hooks{Call: c, records: job.RecordsOf(c), stager: job.StagerOf(c), lookup: lookup, slurm: queue.Slurm{Call: c}}
}

// lacksCredentials reports whether other credentials could change an outcome. The site's policy refuses with the same exit code.
func lacksCredentials(o jobhooks.Outcome) bool {
	return o.Code == control.CodeUnauthorized && !sitepolicy.IsRefusal(errors.New(o.Text))
}

// A prolog is what a scheduler's hook asks of mountFor.
type prolog struct {
	jobhooks.Job
	dir      string        // the job's working directory
	invalid  error         // in the job's request
	deadline time.Duration // for the image, not counting the wait for the registry's answer
	limit    time.Duration // for everything
}

// mountFor is the prolog of every scheduler: it waits for the job's image to be mounted, writes the job's record and
// returns a verdict.
func (r *Hooks) mountFor(ctx context.Context, p prolog) (v jobhooks.Verdict, o jobhooks.Outcome) {
	j := p.Job
	// Should this process be killed, the epilog knows that there may be something to release.
	record := job.Record{Job: j.Stage(), Image: j.Image, UID: j.UID, Dir: p.dir}
	if p.invalid != nil {
		record.Image = jobhooks.Printable(j.Image, jobhooks.MaxReference)
	}
	if err := r.records.Write(j, record); err != nil {
		r.Logf("%v", err) // the step finds no mount, and waits or ends
	}
	if p.invalid != nil {
		o.Code, o.Text = control.CodeUsage, p.invalid.Error()
	} else if err := lazyfs.CheckFUSE(); err != nil { // staging would find out only after fetching
		o.Code, o.Text = control.CodeUnsupported, err.Error()+"; use another node"
	} else {
		o = r.stageInProlog(ctx, p)
	}
	v = r.stager.Judge(ctx, j, o)
	var message string
	if o.Code != 0 {
		message = jobhooks.Message(j, o)
	}
	record.Rootfs, record.Code, record.Offline, record.Fallback = o.Mount, o.Code, o.Offline, o.Fallback
	record.Ready = j.Ready
	if o.Late && o.Mount != "" && j.Ready != o.Ready {
		record.Pending, record.PendingSince = j.Ready, time.Now()
	}
	if o.Code == jobhooks.CodeNoAgent {
		record.Unanswered, record.PendingSince = r.Age(), time.Now()
	}
	if v != jobhooks.Retry && v != jobhooks.Elsewhere { // steps retry transient failures
		record.Error = message
	}
	if err := r.records.Write(j, record); err != nil {
		r.Logf("%v", err)
	}
	r.logOutcome(j, o, v, message)
	if v == jobhooks.Go || v == jobhooks.Wait {
		if err := r.stager.ReportTasks(ctx, control.TasksRequest{Job: j.Stage(), Running: true, Prolog: r.Age()}, job.TasksTimeout); err != nil {
			r.Logf("job %s: %v", j.ID, err)
		}
	}
	return v, o
}

// stageInProlog stages the job's image with its owner's credentials, within the prolog's two time limits.
func (r *Hooks) stageInProlog(ctx context.Context, p prolog) jobhooks.Outcome {
	began := time.Now()
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	lookup, cancel := context.WithTimeout(ctx, p.limit)
	secret, helper := r.lookup.TimedCredentials(lookup, p.Job, nil)
	cancel()
	late := time.AfterFunc(p.deadline, stop)
	defer late.Stop()
	fromRegistry, resolving := !job.IsImageFile(p.Image), false
	cause := fmt.Sprintf("the registry has not resolved the image within %v", jobhooks.ResolveTimeout)
	stager := r.stager
	stager.Since, stager.CredentialHelper = time.Now().Add(-r.Age()), helper
	o := stager.Stage(ctx, p.Job, secret, p.limit-time.Since(began), func(h control.HostState) {
		cause = cmp.Or(h.Retrying, cause)
		was := resolving
		resolving = fromRegistry && h.Phase == "resolve"
		if resolving {
			late.Stop()
		} else if was {
			late.Reset(p.deadline)
		}
	})
	if o.Late && resolving && ctx.Err() == nil && p.limit >= jobhooks.ResolveTimeout {
		o.Late, o.Code, o.Text = false, control.CodeUnreachable, cause
	}
	return o
}

// logOutcome is the prolog's last line.
func (r *Hooks) logOutcome(j jobhooks.Job, o jobhooks.Outcome, v jobhooks.Verdict, message string) {
	var text string
	switch {
	case o.Over:
		text = fmt.Sprintf("it was ended %.2f s after its prolog had begun, before image %s was mounted", o.Took.Seconds(), j.Image)
	case v == jobhooks.Go && o.Late:
		text = fmt.Sprintf("image %s is mounted after %.2f s, and not yet %s: fetching continues, and the job's steps wait for it", j.Image, o.Took.Seconds(), j.Ready)
	case v == jobhooks.Go:
		text = fmt.Sprintf("image %s is %s after %.2f s", j.Image, o.Ready, o.Took.Seconds())
	case v == jobhooks.Wait:
		text = fmt.Sprintf("image %s is not mounted after %.2f s: fetching continues, and the job's first step waits for it", j.Image, o.Took.Seconds())
	default:
		r.Logf("job %s: %s: %s", j.ID, v, message)
		return
	}
	if j.Scheduler == "flux" { // its log has what comes from standard error as errors
		fmt.Fprintf(r.Out, "muster: job %s: %s\n", j.ID, text)
		return
	}
	r.Logf("job %s: %s", j.ID, text)
}

// stageMounts stages a job's additional mounts ahead of its steps, which report any failure.
func (r *Hooks) stageMounts(ctx context.Context, p prolog, mounts []jobopts.Mount) {
	ctx, cancel := context.WithTimeout(ctx, p.deadline)
	defer cancel()
	for _, m := range mounts {
		p.Image = m.Image
		r.stager.Stage(ctx, p.Job, r.lookup.Credentials(ctx, p.Job, nil), p.deadline, nil)
	}
}
