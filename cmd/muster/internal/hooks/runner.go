// Package hooks implements the commands that Slurm, Flux and pyxis call around a job.
//
//  1. On the controller, a job is announced to its nodes so that they start fetching (slurm_controller.go,
//     slurm_prefetch.go, flux_watch.go).
//  2. On each node, the prolog has the agent mount the job's image and writes a job record (prolog.go, record.go).
//  3. For each step, the scheduler's plug-in runs the step hook as the user. It builds the container's namespaces,
//     which the tasks join (step.go, container.go).
//  4. The epilog releases the mount and removes the record (epilog.go).
//
// A prolog or epilog that fails drains its node, so they fail only if the node cannot mount anything. The agent runs
// Slurm's prologs and epilogs in its own process to save starting muster (server.go).
package hooks

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
)

// A Runner runs hooks with one node's settings.
type Runner struct {
	config.Config
	ConfigFile string          // as given with --config, or empty
	Snapshot   config.Snapshot // that Config was read from, if any
	Out, Err   io.Writer
	Client     *control.Client // of the agent

	// Settings, if not nil, gives Serve the settings for each hook.
	Settings func() (config.Config, config.Snapshot)
	// Credentials returns the calling user's credentials for an image's registry.
	Credentials func(context.Context, origin.Reference) (map[string]string, error)
	// ExitCode classifies an error as one of muster's exit codes.
	ExitCode func(error) int
	// MountSquashfs mounts an image on dir as a squashfs file, from the calling user's own cache.
	MountSquashfs func(ctx context.Context, image, dir string) error

	// Set when the agent runs a hook on behalf of another process.
	environ []string // the caller's environment
	program string   // the muster binary that the caller would have run
	caller  int32    // the caller's PID
}

// ErrReported is returned by a hook that has already reported its failure to the plug-in.
var ErrReported = errors.New("already reported")

// logf writes a line to the hook's standard error.
func (r *Runner) logf(format string, args ...any) {
	fmt.Fprintf(r.Err, "muster: "+format+"\n", args...)
}

// finish logs a hook's error and returns its exit code.
func (r *Runner) finish(err error) int {
	if err == nil {
		return 0
	}
	r.logf("%v", err)
	return r.ExitCode(err)
}

// environment returns the hook's environment, which is the caller's when the agent runs the hook.
func (r *Runner) environment() []string {
	if r.environ != nil {
		return r.environ
	}
	return os.Environ()
}

func (r *Runner) getenv(name string) string {
	return runtime.Getenv(r.environment(), name)
}

// readOr returns a file's contents, or nil if it cannot be read.
func readOr(path string) []byte {
	b, _ := os.ReadFile(path)
	return b
}
