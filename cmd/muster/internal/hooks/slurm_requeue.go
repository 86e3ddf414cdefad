package hooks

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/slurm"
)

// scontrolTimeout limits all commands that apply one verdict to a job.
const scontrolTimeout = 20 * time.Second

// A queuedJob is a job with what slurmctld says of it.
type queuedJob struct {
	jobhooks.Job // Whole addresses no other task of an array
	slurm.Record
	part string // addresses only this task or component
}

func (r *Runner) showJob(ctx context.Context, j jobhooks.Job) (queuedJob, error) {
	shown, err := r.slurmCommand(ctx, "scontrol", "show", "job", j.ID)
	q := queuedJob{Job: j}
	q.part, q.Record = slurm.Find(j.ID, shown)
	q.Whole = cmp.Or(q.Leader(), q.part)
	return q, err
}

// applyVerdict requeues or holds a job for a prolog, and gives the reason in AdminComment. A job that cannot be requeued,
// or whose work may have begun, goes on: its steps wait for the image, or fail with the same reason. The error drains
// the node.
func (r *Runner) applyVerdict(ctx context.Context, j jobhooks.Job, v jobhooks.Verdict, o jobhooks.Outcome) error {
	message := jobhooks.Message(j, o)
	commands, fail := slurm.Tell(j, v, message)
	if len(commands) == 0 {
		return nil
	}
	drainCtx, cancelDrain := context.WithTimeout(ctx, 2*scontrolTimeout) // the other commands may use up their time
	defer cancelDrain()
	ctx, cancel := context.WithTimeout(ctx, scontrolTimeout)
	defer cancel()
	q, err := r.showJob(ctx, j)
	mayHaveStarted := !q.Requeued() && !q.AwaitsProlog(j, r.slurmSettings())
	var comment string
	switch {
	case err != nil:
	case mayHaveStarted:
		comment = message
	default:
		comment, err = r.requeue(ctx, q, v, o, q.Retries())
	}
	if comment != "" {
		err = errors.Join(err, r.updateJob(ctx, q.Whole, "AdminComment="+comment))
	}
	if fail != 0 && mayHaveStarted { // Slurm would kill the job if this prolog failed
		_, drainErr := r.slurmCommand(drainCtx, "scontrol", "update", "NodeName="+j.Here, "State=drain", "Reason="+message)
		err, fail = errors.Join(err, drainErr), 0
	}
	if err != nil {
		r.logf("job %s: %v", j.ID, err)
	}
	if fail != 0 {
		return &control.Error{Code: fail, Text: strings.TrimPrefix(message, "muster: ")}
	}
	return nil
}

// requeueScript requeues a batch job whose script cannot get its container because of the node or the registry, and
// returns the message for the user. It runs as that user, who may not write AdminComment, so every restart counts as
// a retry.
func (r *Runner) requeueScript(ctx context.Context, j jobhooks.Job, o jobhooks.Outcome) string {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), scontrolTimeout) // the step's own time may be up
	defer cancel()
	v := r.judge(ctx, j, o)
	if v != jobhooks.Elsewhere && v != jobhooks.Broken && o.Code != control.CodeUnreachable && o.Code != jobhooks.CodeNoSpace {
		return jobhooks.Message(j, o)
	}
	q, err := r.showJob(ctx, j)
	var message string
	if err == nil {
		q.Hosts = q.Nodes() // the script has only the first
		message, err = r.requeue(ctx, q, v, o, q.RestartCount())
	}
	if err != nil {
		r.tellUser("the job is not requeued: %v", err)
	}
	return cmp.Or(message, jobhooks.Message(j, o))
}

// requeue puts a job that has used some retries back into the queue, and returns a message for its owner. All nodes of
// the job may call it at once. Slurm accepts one request; the other nodes get no message, and only exclude themselves.
func (r *Runner) requeue(ctx context.Context, q queuedJob, v jobhooks.Verdict, o jobhooks.Outcome, used int) (string, error) {
	if !q.Requeueable() || !slurm.Goes(string(q.Record)) && !q.Requeued() {
		return jobhooks.Message(q.Job, o), nil
	}
	exhausted := v != jobhooks.Hold && v != jobhooks.Broken && used >= r.Hooks.Retries
	action := jobhooks.Retry
	if v == jobhooks.Hold || exhausted && v != jobhooks.Elsewhere {
		action = jobhooks.Hold
	}
	first, err := r.leaveNodes(ctx, q, action)
	if err != nil {
		return jobhooks.Message(q.Job, o), err
	}
	avoided := (v == jobhooks.Elsewhere || o.Code == jobhooks.CodeNoSpace) && r.avoidNode(ctx, q)
	if !first {
		return "", nil
	}
	cause := "muster: " + jobhooks.Cause(q.Job, o)
	switch {
	case v == jobhooks.Hold:
		return jobhooks.Message(q.Job, o), nil
	case v == jobhooks.Broken || v == jobhooks.Elsewhere && avoided: // bounded by the number of nodes, so it is no retry
		return cause + "; the job is requeued and will run on other nodes" + q.Mark(used), nil
	case exhausted:
		if action != jobhooks.Hold {
			_, err = r.slurmCommand(ctx, "scontrol", "uhold", q.Whole)
		}
		return fmt.Sprintf("%s; the job is held: run 'scontrol release %s' when that is fixed", cause, q.Whole), err
	}
	if delay := slurm.Backoff(used + 1); delay > 0 && !avoided {
		err = r.updateJob(ctx, q.Whole, fmt.Sprintf("StartTime=now+%.0f", delay.Seconds()))
	}
	if o.Code == control.CodeUnreachable {
		return cause + "; the job is requeued and will try again" + q.Mark(used+1), err
	}
	return jobhooks.Message(q.Job, o) + q.Mark(used+1), err
}

// leaveNodes requeues or holds a job, and reports whether this node was the first to do so.
func (r *Runner) leaveNodes(ctx context.Context, q queuedJob, action jobhooks.Verdict) (first bool, err error) {
	if q.Requeued() {
		return false, nil
	}
	commands, _ := slurm.Tell(q.Job, action, "")
	if _, err = r.slurmCommand(ctx, commands[0]...); err == nil {
		return true, nil
	}
	if now, _ := r.showJob(ctx, q.Job); now.Requeued() {
		return false, nil
	}
	return false, err
}

// avoidNode excludes this node from a job that has been requeued, if the job can do without it.
func (r *Runner) avoidNode(ctx context.Context, q queuedJob) bool {
	if q.Partition() == "" {
		return false
	}
	nodes, err := r.slurmCommand(ctx, slurm.Nodes(q.Partition())...)
	list, ok := q.Avoid(q.Job, nodes)
	if ok {
		err = r.updateJob(ctx, q.part, "ExcNodeList="+list)
	}
	if err != nil {
		r.logf("job %s may return to this node: %v", q.ID, err)
	}
	return ok && err == nil
}

func (r *Runner) updateJob(ctx context.Context, name, setting string) error {
	_, err := r.slurmCommand(ctx, "scontrol", "update", "JobId="+name, setting)
	return err
}
