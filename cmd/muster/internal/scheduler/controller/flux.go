package controller

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os/exec"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/account"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/job"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/queue"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/flux"
)

// prefetchInterval is how often an image is prefetched at most: many jobs often share one.
const prefetchInterval = 10 * time.Minute

// FluxWatch follows the job manager's journal until the instance ends. It fails jobs with invalid options before they get nodes. For
// a valid job, it prefetches the image to this node, and to the job's nodes once they are allocated.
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
		r.fluxEvent(ctx, line, prefetched)
	}
	if err := cmd.Wait(); err != nil {
		return fmt.Errorf("reading Flux's journal: %w", err)
	}
	return nil
}

// A journalEntry is one line of output from the flux.Journal script.
type journalEntry struct {
	flux.Shell
	Event string `json:"event"`
	UID   uint32 `json:"userid"`
}

func (r *Hooks) fluxEvent(ctx context.Context, line []byte, prefetched map[string]time.Time) {
	var entry journalEntry
	if err := json.Unmarshal(line, &entry); err != nil {
		r.Logf("reading Flux's journal: %v", err)
		return
	}
	s := job.Request{Dir: cmp.Or(entry.Spec.Attributes.System.Cwd, "/")}
	// Ignore the error: only allocation events list nodes, so Place is expected to fail for other events.
	s.Job, _ = entry.Place(func(string) string { return "" })
	s.UID, s.Here = entry.UID, ""
	maps.DeleteFunc(prefetched, func(_ string, at time.Time) bool { return time.Since(at) > prefetchInterval })
	_, err := s.ConfigureFlux(&entry.Spec, nil)
	fromRegistry := err == nil && s.Image != "" && !job.IsImageFile(s.Image)
	switch {
	case entry.Event == "alloc" || entry.Event == "clean":
		if fromRegistry {
			r.notifyFluxNodes(ctx, s.Job)
		}
	case errors.Is(err, jobhooks.ErrImage) && !job.MayInheritImage(&entry.Spec):
		message := jobhooks.Message(s.Job, jobhooks.Outcome{Code: control.CodeUsage, Text: err.Error()})
		r.Logf("job %s: %s", s.ID, message)
		if awaitsNodes(ctx, s.ID) {
			_ = queue.TellFlux(ctx, r.Call, s.Job, jobhooks.Hold, message) // only Broken is an error
		}
	case fromRegistry && prefetched[s.Image].IsZero():
		prefetched[s.Image] = time.Now()
		if err := r.prefetch(ctx, s.Image); err != nil { // the job's prolog tells the user
			r.Logf("job %s: image %s was not prefetched: %v", s.ID, s.Image, err)
		}
	}
}

// notifyFluxNodes announces a job to its nodes. If the job no longer has nodes, it withdraws the announcement.
func (r *Hooks) notifyFluxNodes(ctx context.Context, j jobhooks.Job) {
	n := notice{Event: jobEnded, Job: j, Timeout: announceTimeout}
	if len(j.Hosts) > 0 {
		who, _ := account.Of(ctx, j.UID)
		n.Event, n.Job.GID = jobPlanned, who.GID
	}
	if err := r.deliver(ctx, n, 0); err != nil {
		r.Logf("job %s: its nodes were not notified: %v", j.ID, err)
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
