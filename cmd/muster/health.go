package main

import (
	"context"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/render"
)

// healthTimeout is below the five seconds that NHC gives a command by default.
const healthTimeout = 4 * time.Second

func (a *app) healthCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "health",
		Short: "check quickly that this node can stage images",
		Long: `Prints "ok" and exits with 0 if the agent responds, its cache can take new data and FUSE is usable. Otherwise it
prints the cause in one line, and exits with the code that staging would fail with. On a full disk, the agent first
evicts unused images, as it would for a job.

It returns within five seconds, contacts no registry or other node, and needs no privileges. Use it in Slurm's
HealthCheckProgram or in NHC; 'muster doctor' checks the whole installation.`,
		Args: arguments(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			err := a.nodeFault(cmd.Context())
			if err == nil {
				_, err = io.WriteString(a.out, "ok\n")
				return err
			}
			fmt.Fprintf(a.out, "muster: %s\n", render.Sanitize([]byte(err.Error())))
			return finished(exitCode(err))
		},
	}
}

// nodeFault returns why this node cannot stage images, or nil.
func (a *app) nodeFault(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, healthTimeout)
	defer cancel()
	s, err := a.control.Status(ctx, control.StatusRequest{Job: "none"})
	switch {
	case err != nil && (ctx.Err() != nil || exitCode(err) == exitUnreachable):
		return fmt.Errorf("%w within %v", control.ErrNoAgent, healthTimeout)
	case err != nil:
		return err
	case s.Node != nil && s.Node.Fault != nil && s.Node.Fault.Code == control.CodeNoAgent: // Slurm keeps the text after the agent has stopped
		return fmt.Errorf("%w: %s", control.ErrNoAgent, s.Node.Fault.Text)
	case s.Node != nil && s.Node.Fault != nil:
		return s.Node.Fault
	}
	return nil
}
