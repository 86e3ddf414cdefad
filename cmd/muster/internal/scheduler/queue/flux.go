package queue

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os/exec"
	"strings"
	"syscall"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/flux"
)

// TellFlux acts on a verdict.
func TellFlux(ctx context.Context, c *hook.Call, j jobhooks.Job, v jobhooks.Verdict, message string) error {
	run, fail := flux.Tell(j, v, message)
	if run != nil {
		// An exception terminates the job's prologs, including this one, which must not interrupt the command.
		if _, err := FluxCommand(context.WithoutCancel(ctx), run...); err != nil {
			c.Logf("%v", err)
		}
	}
	if fail != 0 {
		return &control.Error{Code: fail, Text: strings.TrimPrefix(message, "muster: ")}
	}
	return nil
}

// FluxJobStopped reports whether a job is known to have had a fatal exception, such as a cancellation or its time limit.
func FluxJobStopped(ctx context.Context, id string) bool {
	events, _ := FluxCommand(ctx, "job", "info", id, "eventlog")
	return hasFatalException(events)
}

func hasFatalException(eventlog []byte) bool {
	for line := range bytes.Lines(eventlog) {
		var event struct {
			Name    string
			Context struct{ Severity int }
		}
		if json.Unmarshal(line, &event) == nil && event.Name == "exception" && event.Context.Severity == 0 {
			return true
		}
	}
	return false
}

// fluxTimeout bounds one command to Flux.
const fluxTimeout = 20 * time.Second

// AskFlux reads an answer of Flux's, which is JSON.
func AskFlux(ctx context.Context, into any, args ...string) error {
	out, err := FluxCommand(ctx, args...)
	if err != nil {
		return err
	}
	if err := json.Unmarshal(out, into); err != nil {
		return fmt.Errorf("flux %s: %w", strings.Join(args, " "), err)
	}
	return nil
}

// FluxCommand runs a client of Flux's. The hooks' scripts have put it on PATH.
func FluxCommand(ctx context.Context, args ...string) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, fluxTimeout)
	defer cancel()
	path, err := exec.LookPath("flux")
	if err != nil {
		return nil, err
	}
	cmd := exec.CommandContext(ctx, path, args...)
	cmd.Dir = "/"
	cmd.WaitDelay = time.Second
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	var said bytes.Buffer
	cmd.Stderr = &said
	out, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("flux %s: %w: %s", strings.Join(args[:min(2, len(args))], " "), err, jobhooks.Printable(said.String(), 300))
	}
	return out, nil
}
