package hooks

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/lazyfs"
)

// A prolog is what a scheduler's hook asks of mountFor.
type prolog struct {
	jobhooks.Job
	invalid  error         // in the job's request
	deadline time.Duration // for the image, not counting the wait for the registry's answer
	limit    time.Duration // for everything
}

// mountFor is the prolog of every scheduler: it waits for the job's image to be mounted, writes the job's record and
// returns a verdict.
func (r *Runner) mountFor(ctx context.Context, p prolog) (v jobhooks.Verdict, o jobhooks.Outcome) {
	j := p.Job
	// Should this process be killed, the epilog knows that there may be something to release.
	record := jobRecord{Job: j.Stage(), Image: j.Image, UID: j.UID}
	if p.invalid != nil {
		record.Image = jobhooks.Printable(j.Image, jobhooks.MaxReference)
	}
	if err := r.writeRecord(j, record); err != nil {
		r.logf("%v", err) // the step finds no mount, and waits or ends
	}
	if p.invalid != nil {
		o.Code, o.Text = control.CodeUsage, p.invalid.Error()
	} else if err := lazyfs.CheckFUSE(); err != nil { // staging would find out only after fetching
		o.Code, o.Text = control.CodeUnsupported, err.Error()+"; use another node"
	} else {
		o = r.stageInProlog(ctx, p)
	}
	v = r.judge(ctx, j, o)
	var message string
	if o.Code != 0 {
		message = jobhooks.Message(j, o)
	}
	record.Rootfs, record.Code = o.Mount, o.Code
	if v != jobhooks.Retry && v != jobhooks.Elsewhere { // steps retry transient failures
		record.Error = message
	}
	if err := r.writeRecord(j, record); err != nil {
		r.logf("%v", err)
	}
	r.logOutcome(j, o, v, message)
	if v == jobhooks.Go || v == jobhooks.Wait {
		if err := r.reportTasks(ctx, control.TasksRequest{Job: j.Stage(), Running: true, Prolog: r.age()}, tasksTimeout); err != nil {
			r.logf("job %s: %v", j.ID, err)
		}
	}
	return v, o
}

// stageInProlog stages the job's image with its owner's credentials, within the prolog's two time limits.
func (r *Runner) stageInProlog(ctx context.Context, p prolog) jobhooks.Outcome {
	began := time.Now()
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	lookup, cancel := context.WithTimeout(ctx, p.limit)
	secret := r.credentialsOf(lookup, p.Job, nil)
	cancel()
	late := time.AfterFunc(p.deadline, stop)
	defer late.Stop()
	fromRegistry, resolving := !isImageFile(p.Image), false
	cause := fmt.Sprintf("the registry has not resolved the image within %v", jobhooks.ResolveTimeout)
	o := r.stageJob(ctx, p.Job, secret, p.limit-time.Since(began), func(h control.HostState) {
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
func (r *Runner) logOutcome(j jobhooks.Job, o jobhooks.Outcome, v jobhooks.Verdict, message string) {
	var text string
	switch {
	case o.Over:
		text = fmt.Sprintf("it was ended %.2f s after its prolog had begun, before image %s was mounted", o.Took.Seconds(), j.Image)
	case v == jobhooks.Go && o.Late:
		text = fmt.Sprintf("image %s is mounted after %.2f s, and not yet %s: fetching continues", j.Image, o.Took.Seconds(), j.Ready)
	case v == jobhooks.Go:
		text = fmt.Sprintf("image %s is %s after %.2f s", j.Image, o.Ready, o.Took.Seconds())
	case v == jobhooks.Wait:
		text = fmt.Sprintf("image %s is not mounted after %.2f s: fetching continues, and the job's first step waits for it", j.Image, o.Took.Seconds())
	default:
		r.logf("job %s: %s: %s", j.ID, v, message)
		return
	}
	if j.Scheduler == "flux" { // its log has what comes from standard error as errors
		fmt.Fprintf(r.Out, "muster: job %s: %s\n", j.ID, text)
		return
	}
	r.logf("job %s: %s", j.ID, text)
}

const (
	agentTimeout = 5 * time.Second // of a short question to the agent
	tasksTimeout = time.Second     // of the last one of a prolog, whose deadline may be over
)

// reportTasks tells the agent that a job's tasks are starting or have ended. Only root may.
func (r *Runner) reportTasks(ctx context.Context, q control.TasksRequest, timeout time.Duration) error {
	if os.Geteuid() != 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return r.Client.Tasks(ctx, q)
}

// age returns the time since the scheduler started the hook's process, or 0 if this process is not a hook.
func (r *Runner) age() time.Duration {
	const tick = 10 * time.Millisecond // USER_HZ
	of := "self"
	if r.caller != 0 {
		of = strconv.Itoa(int(r.caller))
	} else if !slices.Contains(os.Args, "hook") {
		return 0
	}
	b, err := os.ReadFile("/proc/" + of + "/stat")
	var now unix.Timespec
	if err != nil || unix.ClockGettime(unix.CLOCK_BOOTTIME, &now) != nil {
		return 0
	}
	// See proc(5): the name, which may have blanks, is in parentheses, and the start is the 20th field after it.
	f := strings.Fields(string(b[bytes.LastIndexByte(b, ')')+1:]))
	if len(f) < 20 {
		return 0
	}
	began, err := strconv.ParseInt(f[19], 10, 64)
	if err != nil {
		return 0
	}
	return time.Duration(now.Nano()) - time.Duration(began)*tick
}
