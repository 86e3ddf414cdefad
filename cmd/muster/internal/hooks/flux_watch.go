package hooks

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os/exec"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/flux"
)

// early is how long an image that was brought early counts as here: arrays of jobs come with one image.
const early = 10 * time.Minute

// FluxWatch reads the job manager's journal for as long as the instance lives. A job whose image is none gets its exception before it has nodes; the
// image of every other is brought to this host while the job waits for them, and so leaves the registry once and before anybody needs it.
func (r *Runner) FluxWatch(ctx context.Context) error {
	path, err := exec.LookPath("flux")
	if err != nil {
		return err
	}
	cmd := exec.CommandContext(ctx, path, "python", "-c", flux.Journal)
	cmd.Dir = "/"
	cmd.Stderr = r.Err
	cmd.WaitDelay = time.Second
	out, err := cmd.StdoutPipe()
	if err != nil {
		return err
	}
	if err := cmd.Start(); err != nil {
		return err
	}
	brought := map[string]time.Time{}
	lines := bufio.NewReader(out)
	for {
		line, err := lines.ReadBytes('\n')
		if err != nil {
			if !errors.Is(err, io.EOF) {
				r.logf("journal: %v", err)
			}
			break
		}
		j, err := flux.ParseSubmitted(line, parsesAsReference)
		switch {
		case errors.Is(err, jobhooks.ErrNoImage):
		case errors.Is(err, jobhooks.ErrImage):
			message := jobhooks.Message(j, jobhooks.Outcome{Text: err.Error()})
			r.logf("job %s: %s", j.ID, message)
			run, _ := flux.Tell(j, jobhooks.Hold, message)
			if _, err := fluxCommand(ctx, run...); err != nil {
				r.logf("%v", err)
			}
		case err != nil:
			r.logf("%v", err)
		case time.Since(brought[j.Image]) > early:
			for image, at := range brought {
				if time.Since(at) > early {
					delete(brought, image)
				}
			}
			brought[j.Image] = time.Now()
			if err := r.prefetch(ctx, j.Image); err != nil { // private, or gone: the job's prolog says so to whom it concerns
				r.logf("job %s: image %s: not brought early: %v", j.ID, j.Image, err)
			}
		}
	}
	if err := cmd.Wait(); err != nil {
		return fmt.Errorf("the journal of Flux has ended: %w", err)
	}
	return nil
}

// prefetch has the agent fetch an image into this host's store, and does not wait.
func (r *Runner) prefetch(ctx context.Context, image string) error {
	ctx, cancel := context.WithTimeout(ctx, agentTimeout)
	defer cancel()
	c, err := r.agentClient()
	if err != nil {
		return err
	}
	defer c.Close()
	return c.Prestage(ctx, control.PrestageRequest{Images: []string{image}}, func(control.PrestageEvent) {})
}
