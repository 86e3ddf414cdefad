package step

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/job"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/queue"
	"github.com/muster-hpc/muster/internal/credhelper"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/slurm"
)

const (
	progressInterval = 5 * time.Second
	// While a step waits, each node polls the scheduler for the job's state every jobPoll. Large jobs poll less often, so that all
	// their nodes together send one request every jobPollShare.
	jobPoll      = 10 * time.Second
	jobPollShare = 50 * time.Millisecond
	// If a step has staged anything, or preparing it took longer than quickStep, it polls once more before its tasks start. That
	// poll times out after lastPollTimeout.
	quickStep       = time.Second
	lastPollTimeout = 3 * time.Second
	// abandonTimeout is how long a cancelled step may take to stop preparing, which may include requeueing its job.
	abandonTimeout = queue.ScontrolTimeout + 10*time.Second
)

// withEnv runs f with more variables in this process's environment.
func withEnv(env []string, f func()) {
	set := func(env []string) {
		for _, e := range env {
			name, value, _ := strings.Cut(e, "=")
			_ = os.Setenv(name, value) // fails only for an empty name
		}
	}
	own := os.Environ()
	set(env)
	f()
	os.Clearenv()
	set(own)
}

// requeueScript requeues a batch job whose script cannot get its container because of the node or the registry, and
// returns the message for the user. It runs as that user, who may not write AdminComment, so every restart counts as
// a retry.
func (r *Hooks) requeueScript(ctx context.Context, j jobhooks.Job, o jobhooks.Outcome) string {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), queue.ScontrolTimeout) // the step's own time may be up
	defer cancel()
	v := r.stager.Judge(ctx, j, o)
	if v != jobhooks.Elsewhere && v != jobhooks.Broken && o.Code != control.CodeUnreachable && o.Code != jobhooks.CodeNoSpace {
		return jobhooks.Message(j, o)
	}
	q, err := r.slurm.ShowJob(ctx, j)
	var message string
	if err == nil {
		q.Hosts = q.Nodes() // the script has only the first
		message, err = r.slurm.Requeue(ctx, q, v, o, q.RestartCount())
	}
	if err != nil {
		r.plugin.say("the job is not requeued: %v", err)
	}
	return cmp.Or(message, jobhooks.Message(j, o))
}

var errAbandoned = errors.New("the job has ended")

// isCancelled reports whether the step's tasks may no longer start. ctx must derive from the context that untilAbandoned returns.
func (s *step) isCancelled(ctx context.Context) bool {
	return s.over || s.record.isGone() || errors.Is(context.Cause(ctx), errAbandoned)
}

// mayStart reports whether the tasks of a prepared step may start. A step that had to wait polls the scheduler once more, because its
// job may have been cancelled since the last poll. To limit the load on the scheduler, a step skips this if it was quickly
// prepared from the prolog's mount, or if its nodes together would send more than one request every jobPollShare.
func (r *Hooks) mayStart(ctx context.Context, s *step) bool {
	if s.isCancelled(ctx) {
		return false
	}
	if !s.needsLastPoll(r.Age()) {
		return true
	}
	asking, cancel := context.WithTimeout(ctx, lastPollTimeout)
	defer cancel()
	return !r.hasStopped(asking, s.Job, s.FluxID) && !s.isCancelled(ctx)
}

func (s *step) needsLastPoll(took time.Duration) bool {
	return (s.staged || took >= quickStep) && took >= time.Duration(len(s.Hosts))*jobPollShare
}

// hasStopped reports whether the scheduler says that a job was cancelled or requeued. For fluxID, see step.FluxID.
func (r *Hooks) hasStopped(ctx context.Context, j jobhooks.Job, fluxID string) bool {
	if fluxID != "" {
		return queue.FluxJobStopped(ctx, fluxID)
	}
	q, err := r.slurm.ShowJob(ctx, j)
	return err == nil && q.Stopped()
}

// patience is how long a step may wait for all its images.
func (r *Hooks) patience(j jobhooks.Job) time.Duration {
	if j.Scheduler == "slurm" {
		return slurm.Patience(r.Hooks.Patience)
	}
	return r.Hooks.Patience
}

// stageAsUser stages j.Image for a step. It outlasts a registry outage until hooks.patience ends. A step that fails leaves its
// job running; only a batch script that is still waiting for its own container is requeued.
func (r *Hooks) stageAsUser(ctx context.Context, s *step, j jobhooks.Job) (string, error) {
	return r.stage(ctx, s, j, false)
}

// stage is stageAsUser. isRecorded says that the caller records the version; see stageJobsVersion.
func (r *Hooks) stage(ctx context.Context, s *step, j jobhooks.Job, isRecorded bool) (string, error) {
	ref, err := origin.ParseReference(j.Image)
	if err != nil {
		return "", err
	}
	patience := r.patience(j)
	ctx, cancel := context.WithTimeout(ctx, patience-r.Age()) // a step may have several images
	defer cancel()
	progress := r.progressOf(j)
	stager := r.stager
	stager.SharedDir, stager.Step, stager.Since = s.forShared, s.Number, cmp.Or(s.waitingSince, time.Now())
	s.waitingSince = time.Time{}
	var o jobhooks.Outcome
	// If only some of a job's nodes gave up a tag's image, a later step could run two versions.
	hasOneVersion := isRecorded || s.JobNodes == 1 || ref.Digest != "" || j.Revision != ""
	stager.ForStep = hasOneVersion && s.Options.Name == "" && !s.forShared // a named container outlives its step
	job.RetryOutage(ctx, func() bool {
		var secret map[string]string
		withEnv(s.Environ, func() { secret, err = r.Credentials(ctx, ref) }) // credential files and helpers may use any variable
		if err != nil && o.Code == 0 {
			r.plugin.say("image %s: continuing without credentials: %v", j.Image, err)
		}
		stager.CredentialHelper = credhelper.Elapsed()
		now := stager.Stage(ctx, j, secret, patience, progress.update)
		if now.Late && now.Mount == "" && o.Code != 0 { // the last failure says more
			return false
		}
		if now.Code == control.CodeUnreachable && o.Code == 0 && j.Speaks() {
			r.plugin.say("%s; retrying for up to %v", jobhooks.Printable(jobhooks.Cause(j, now), 250), patience)
		}
		o = now
		return o.Code == control.CodeUnreachable
	})
	s.staged, s.over = true, o.Over
	r.warn(s, j.Image, o.Offline, o.Fallback)
	switch {
	case o.Code == 0 && o.Mount != "":
		r.warnIfNotReady(j, o)
		return o.Mount, nil
	case o.Over || errors.Is(context.Cause(ctx), errAbandoned) || errors.Is(ctx.Err(), context.Canceled):
		return "", fmt.Errorf("image %s: the job was ended before the image was mounted", j.Image)
	case o.Code == 0:
		o.Code, o.Text = control.CodeUnreachable, fmt.Sprintf("not mounted within %v", patience)
	}
	message := jobhooks.Message(j, o)
	if s.IsScript {
		message = r.requeueScript(ctx, j, o)
	}
	return "", errors.New(strings.TrimPrefix(message, "muster: "))
}

// progressOf tells the user about a wait for an image that begins now.
func (r *Hooks) progressOf(j jobhooks.Job) *progressLines {
	p := &progressLines{since: time.Now(), file: job.IsImageFile(j.Image), tell: func(text string) {
		if j.Speaks() {
			r.plugin.say("image %s: %s", j.Image, text)
		}
	}}
	if r.Config.Policy.Command != "" {
		p.otherCauses += " or the site's policy.command"
	}
	if len(j.Hosts) > 1 {
		p.otherCauses += " or another node"
	}
	return p
}

// untilAbandoned returns a context for preparing a step. Until prepared is called, it ends with errAbandoned when the step or
// its job is cancelled. If preparing goes on nevertheless, it is blocked on one of the user's file systems, and the process
// exits: the scheduler does not signal it, and would keep the node.
func (r *Hooks) untilAbandoned(ctx context.Context, s *step) (_ context.Context, prepared func()) {
	j, release := s.Job, s.Release
	ctx, abandon := context.WithCancelCause(ctx)
	watching, stop := context.WithCancelCause(context.WithoutCancel(ctx)) // a system call outlasts any timeout
	go r.plugin.watch(watching, stop)
	go s.record.watch(watching, stop)
	go r.watchJob(watching, j, s.FluxID, stop)
	preparing, finish := context.WithCancel(context.Background())
	context.AfterFunc(watching, func() {
		if !errors.Is(context.Cause(watching), errAbandoned) {
			return
		}
		abandon(errAbandoned)
		select {
		case <-preparing.Done():
		case <-time.After(abandonTimeout):
			if release { // no epilog will
				job.Release(context.WithoutCancel(ctx), r.Call, j)
			}
			r.plugin.tellCancelled("the job was ended while a file system was not responding")
			os.Exit(1)
		}
	})
	return ctx, func() { stop(nil); finish() }
}

// releaseEndedJob cleans up after a step of a job that has ended: Slurm may start one during or after the epilog. If the job
// still has a mount, other steps may be using it, and the epilog is yet to come.
func (r *Hooks) releaseEndedJob(ctx context.Context, j jobhooks.Job) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), job.ReleaseTimeout)
	defer cancel()
	status, err := r.Client.Status(ctx, control.StatusRequest{Job: j.Stage()})
	if err != nil || slices.ContainsFunc(status.Jobs, func(s control.JobStatus) bool { return s.State.Mount != "" }) {
		return
	}
	if err := r.stager.Unstage(ctx, control.UnstageRequest{Job: j.Stage(), Here: true}); err != nil {
		return
	}
	job.RemoveContainers(r.Call, j)
	r.plugin.tell("released", "")
}

// watchJob calls abandon when a job is cancelled or requeued. It has to poll: neither Slurm nor Flux signals a step that has not
// started its tasks, and both keep the node allocated meanwhile.
func (r *Hooks) watchJob(ctx context.Context, j jobhooks.Job, fluxID string, abandon context.CancelCauseFunc) {
	poll := time.NewTicker(max(jobPoll, time.Duration(len(j.Hosts))*jobPollShare))
	defer poll.Stop()
	for {
		select {
		case <-poll.C:
		case <-ctx.Done():
			return
		}
		if r.hasStopped(ctx, j, fluxID) {
			abandon(errAbandoned)
		}
	}
}

// progressLines tells a user what a step is waiting for. It never repeats a line.
type progressLines struct {
	tell  func(string)
	file  bool      // the image is a file
	since time.Time // of the last line
	last  string

	otherCauses string // what else than the registry can delay resolving the image
}

func (p *progressLines) update(h control.HostState) {
	var text string
	switch {
	case h.Done() || time.Since(p.since) < progressInterval:
		return
	case h.Total == 0 && p.file:
		text = "reading the file"
	case h.Total == 0 && h.Retrying != "":
		text = "waiting for the registry, after this error: " + h.Retrying
	case h.Total == 0:
		text = "waiting for the registry" + p.otherCauses
	case h.Present < h.Total:
		text = fmt.Sprintf("fetching, %d of %d MB", h.Present/1e6, (h.Total+1e6-1)/1e6)
	default:
		text = "fetched; indexing and verifying the layers"
	}
	if text != p.last {
		p.since, p.last = time.Now(), text
		p.tell(text)
	}
}
