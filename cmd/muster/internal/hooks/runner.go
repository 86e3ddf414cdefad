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
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/entry"
)

// A Runner runs hooks with one node's settings.
type Runner struct {
	Out, Err io.Writer

	ConfigFile        string        // as given with --config, or empty
	DefaultConfigFile string        // what applies without --config
	AgentSocket       string        // agent.socket
	JobsDir           string        // hooks.jobs
	PrologTimeout     time.Duration // hooks.deadline
	StepTimeout       time.Duration // hooks.patience
	Retries           int           // hooks.retries
	WritableSize      int64         // run.writable-size, bytes
	ContainersDir     string        // hooks.containers
	SlurmUser         string        // hooks.slurm-user
	PyxisDefaults     []string      // hooks.pyxis-defaults
	Entry             entry.Config

	// Credentials returns the calling user's credentials for an image's registry.
	Credentials func(context.Context, origin.Reference) (map[string]string, error)
	// ExitCode classifies an error as one of muster's exit codes.
	ExitCode func(error) int
	Cache    Cache

	// Set when the agent runs a hook on behalf of another process.
	environ []string        // the caller's environment
	program string          // the muster binary that the caller would have run
	caller  int32           // the caller's PID
	agent   *control.Client // shared connection to the agent
}

// Cache is the calling user's local cache, for the hooks that use it without the agent.
type Cache interface {
	Dir() (string, error)
	// Trim evicts images until the cache is within its quota.
	Trim() error
	// MountSquashfs creates dir and mounts an image there as a squashfs file.
	MountSquashfs(ctx context.Context, image, dir string) error
}

// ErrReported is returned by a hook that has already reported its failure to the plug-in.
var ErrReported = errors.New("already reported")

// The exit codes that hooks act on; see 'muster help exit-codes'.
const (
	exitUsage        = 2
	exitNoImage      = 3
	exitUnauthorized = 4
	exitNoAgent      = 8
	exitUnsupported  = 9
)

func withCode(code int, err error) error { return &control.Error{Text: err.Error(), Code: code} }

func usagef(format string, args ...any) error {
	return withCode(exitUsage, fmt.Errorf(format, args...))
}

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

func (r *Runner) agentClient() (*control.Client, error) {
	if r.agent != nil {
		return r.agent.Lend(), nil
	}
	return control.Dial(r.AgentSocket)
}

// environment returns the hook's environment, which is the caller's when the agent runs the hook.
func (r *Runner) environment() []string {
	if r.environ != nil {
		return r.environ
	}
	return os.Environ()
}

func (r *Runner) getenv(name string) string {
	v, _ := lookupEnv(r.environment(), name)
	return v
}

// readOr returns a file's contents, or nil if it cannot be read.
func readOr(path string) []byte {
	b, _ := os.ReadFile(path)
	return b
}
