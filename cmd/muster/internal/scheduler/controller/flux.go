package controller

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"os/exec"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/job"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/queue"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/flux"
)

// prefetchInterval is how often an image is prefetched at most: many jobs often share one.
const prefetchInterval = 10 * time.Minute

// FluxWatch follows the job manager's journal until the instance ends. It fails jobs with invalid options before they
// get nodes, and prefetches the images of the others to this node.
func (r *Hooks) FluxWatch(ctx context.Context) error {
	cmd := exec.CommandContext(ctx, "flux", "python", "-c", flux.Journal)
	cmd.Dir, cmd.Stderr, cmd.WaitDelay = "/", r.Err, time.Second
	out, err := cmd.StdoutPipe()
	if err != nil {
		return err
	}
	if err := cmd.Start(); err != nil {
		return err
	}
	prefetched := map[string]time.Time{}
	for lines := bufio.NewReader(out); ; {
		line, err := lines.ReadBytes('\n')
		if err != nil {
			break
		}
		r.fluxSubmitted(ctx, line, prefetched)
	}
	if err := cmd.Wait(); err != nil {
		return fmt.Errorf("reading Flux's journal: %w", err)
	}
	return nil
}

func (r *Hooks) fluxSubmitted(ctx context.Context, line []byte, prefetched map[string]time.Time) {
	submitted, err := flux.ParseShell(line) // a journal line has the same jobid and jobspec
	if err != nil {
		r.Logf("%v", err)
		return
	}
	s := job.Request{Job: jobhooks.Job{Scheduler: "flux", ID: submitted.Job.String()}, Dir: cmp.Or(submitted.Spec.Attributes.System.Cwd, "/")}
	maps.DeleteFunc(prefetched, func(_ string, at time.Time) bool { return time.Since(at) > prefetchInterval })
	switch _, err := s.ConfigureFlux(&submitted.Spec, nil); {
	case errors.Is(err, jobhooks.ErrImage):
		message := jobhooks.Message(s.Job, jobhooks.Outcome{Code: control.CodeUsage, Text: err.Error()})
		r.Logf("job %s: %s", s.ID, message)
		if awaitsNodes(ctx, s.ID) {
			_ = queue.TellFlux(ctx, r.Call, s.Job, jobhooks.Hold, message) // only Broken is an error
		}
	case err == nil && s.Image != "" && !job.IsImageFile(s.Image) && prefetched[s.Image].IsZero():
		prefetched[s.Image] = time.Now()
		if err := r.prefetch(ctx, s.Image); err != nil { // the job's prolog tells the user
			r.Logf("job %s: image %s was not prefetched: %v", s.ID, s.Image, err)
		}
	}
}

// awaitsNodes reports whether a job is known to have no allocation yet. The watcher may lag behind the journal, and nodes
// with a newer muster may have accepted and started the job.
func awaitsNodes(ctx context.Context, id string) bool {
	events, err := queue.FluxCommand(ctx, "job", "info", id, "eventlog")
	return err == nil && !bytes.Contains(events, []byte(`"alloc"`))
}

// prefetch has the agent fetch an image into this node's cache, without waiting for it.
func (r *Hooks) prefetch(ctx context.Context, image string) error {
	ctx, cancel := context.WithTimeout(ctx, job.AgentTimeout)
	defer cancel()
	return r.Client.Prestage(ctx, control.PrestageRequest{Images: []string{image}}, func(control.PrestageEvent) {})
}
