// Package hook is what every hook gets from its caller: settings, environment and output.
package hook

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
)

// Limited keeps the first bytes written to it and discards the rest.
type Limited struct {
	Kept bytes.Buffer
	Left int
}

func (l *Limited) Write(p []byte) (int, error) {
	n := min(len(p), l.Left)
	l.Left -= n
	l.Kept.Write(p[:n])
	return len(p), nil
}

// Age returns the time since the scheduler started the hook's process, or 0 if this process is not a hook.
func (c *Call) Age() time.Duration {
	const tick = 10 * time.Millisecond // USER_HZ
	of := "self"
	if c.Caller != 0 {
		of = strconv.Itoa(int(c.Caller))
	} else if !slices.Contains(os.Args, "hook") {
		return 0
	}
	b, err := os.ReadFile("/proc/" + of + "/stat")
	var now unix.Timespec
	if err != nil || unix.ClockGettime(unix.CLOCK_BOOTTIME, &now) != nil {
		return 0
	}
	// See proc(5): the name, which may have blanks, is in parentheses, and the start is the 20th field after it.
	f := strings.Fields(string(b[bytes.LastIndexByte(b, ')')+1:]))
	if len(f) < 20 {
		return 0
	}
	began, err := strconv.ParseInt(f[19], 10, 64)
	if err != nil {
		return 0
	}
	return time.Duration(now.Nano()) - time.Duration(began)*tick
}

// A Call is one run of a hook, with one node's settings.
type Call struct {
	config.Config
	ConfigFile string          // as given with --config, or empty
	Snapshot   config.Snapshot // that Config was read from, if any
	Out, Err   io.Writer
	Client     *control.Client // of the agent

	// Credentials returns the calling user's credentials for an image's registry.
	Credentials func(context.Context, origin.Reference) (map[string]string, error)
	// ExitCode classifies an error as one of muster's exit codes.
	ExitCode func(error) int

	// Set when the agent runs a hook on behalf of another process.
	Environ []string // the caller's environment
	Program string   // the muster binary that the caller would have run
	Caller  int32    // the caller's PID
}

// Logf writes a line to the hook's standard error.
func (c *Call) Logf(format string, args ...any) {
	fmt.Fprintf(c.Err, "muster: "+format+"\n", args...)
}

// Environment returns the hook's environment, which is the caller's when the agent runs the hook.
func (c *Call) Environment() []string {
	if c.Environ != nil {
		return c.Environ
	}
	return os.Environ()
}

// Getenv returns a variable of Environment.
func (c *Call) Getenv(name string) string {
	return runtime.Getenv(c.Environment(), name)
}

// ReadOr returns a file's contents, or nil if it cannot be read.
func ReadOr(path string) []byte {
	b, _ := os.ReadFile(path)
	return b
}
