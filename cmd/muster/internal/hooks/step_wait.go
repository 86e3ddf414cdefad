package hooks

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/slurm"
)

const (
	outagePause      = 5 * time.Second // between attempts; the agent backs off within each
	progressInterval = 5 * time.Second
	// A node of a waiting step asks slurmctld about its job every jobPoll. Large jobs ask less often, so that all their
	// nodes together send one request every jobPollShare.
	jobPoll      = 10 * time.Second
	jobPollShare = 50 * time.Millisecond
)

var errAbandoned = errors.New("the job has ended")

// stageAsUser stages j.Image for a step. It outlasts a registry outage until hooks.patience ends. A step that fails leaves its
// job running; only a batch script that is still waiting for its own container is requeued.
func (r *Runner) stageAsUser(ctx context.Context, s *step, j jobhooks.Job) (string, error) {
	ref, err := origin.ParseReference(j.Image)
	if err != nil {
		return "", err
	}
	patience := r.Hooks.Patience
	if j.Scheduler == "slurm" {
		patience = slurm.Patience(patience)
	}
	ctx, cancel := context.WithTimeout(ctx, patience-r.age()) // a step may have several images
	defer cancel()
	ctx, abandon := context.WithCancelCause(ctx)
	defer abandon(nil)
	go r.watchPlugin(ctx, abandon)
	if j.Scheduler == "slurm" {
		go r.watchSlurmJob(ctx, j, abandon)
	}
	progress := progressLines{since: time.Now(), file: ref.File != "", tell: func(text string) {
		if j.Speaks() {
			r.tellUser("image %s: %s", j.Image, text)
		}
	}}
	var o jobhooks.Outcome
	retryOutage(ctx, func() bool {
		var secret map[string]string
		withEnv(s.Environ, func() { secret, err = r.Credentials(ctx, ref) }) // credential files and helpers may use any variable
		if err != nil && o.Code == 0 {
			r.tellUser("image %s: continuing without credentials: %v", j.Image, err)
		}
		now := r.stageJob(ctx, j, secret, patience, progress.update)
		if now.Late && now.Mount == "" && o.Code != 0 { // the last failure says more
			return false
		}
		if now.Code == control.CodeUnreachable && o.Code == 0 && j.Speaks() {
			r.tellUser("%s; retrying for up to %v", jobhooks.Printable(jobhooks.Cause(j, now), 250), patience)
		}
		o = now
		return o.Code == control.CodeUnreachable
	})
	switch {
	case o.Code == 0 && o.Mount != "":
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

// retryOutage repeats an attempt while it reports a registry outage, until ctx ends.
func retryOutage(ctx context.Context, attempt func() (outage bool)) {
	for attempt() {
		select {
		case <-time.After(outagePause):
		case <-ctx.Done():
			return
		}
	}
}

// watchSlurmJob calls abandon when a job is cancelled or requeued. Slurm does not signal a step that has not started its
// tasks, and keeps the node until it ends.
func (r *Runner) watchSlurmJob(ctx context.Context, j jobhooks.Job, abandon context.CancelCauseFunc) {
	poll := time.NewTicker(max(jobPoll, time.Duration(len(j.Hosts))*jobPollShare))
	defer poll.Stop()
	for {
		select {
		case <-poll.C:
		case <-ctx.Done():
			return
		}
		if q, err := r.showJob(ctx, j); err == nil && q.Stopped() {
			abandon(errAbandoned)
		}
	}
}

// watchPlugin calls abandon when the process that reads the step hook's answer exits, as the shell of a cancelled Flux
// job does. The epilog follows, and nothing would release a later attempt.
func (r *Runner) watchPlugin(ctx context.Context, abandon context.CancelCauseFunc) {
	out, ok := r.Out.(*os.File)
	if !ok {
		return
	}
	signal.Notify(make(chan os.Signal, 1), unix.SIGPIPE) // a step that no epilog follows must live to release its image
	fds := []unix.PollFd{{Fd: int32(out.Fd())}}
	for ctx.Err() == nil {
		if n, _ := unix.Poll(fds, 1000); n > 0 { // a pipe without a reader; no other event was asked for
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
		text = "waiting for the registry"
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
