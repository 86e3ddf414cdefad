package container

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"os/signal"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/render"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/shareddirs"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/internal/jobenv"
)

// enteredVariable tells this program that Shared.Enter has executed it. Its value is the launcher's PID, a blank and os.Args[0].
const enteredVariable = "_MUSTER_ENTERED"

// viewProbeTimeout bounds the command that tries a view.
const viewProbeTimeout = 20 * time.Second

var entered bool // set by Resume

// Resume must be called before main looks at its arguments. It restores what Shared.Enter has changed.
func Resume() {
	pid, arg0, ok := strings.Cut(os.Getenv(enteredVariable), " ")
	launcher, err := strconv.Atoi(pid)
	if !ok || err != nil {
		return
	}
	_ = os.Unsetenv(enteredVariable)
	entered, os.Args[0] = true, arg0
	launch.SetLauncherPID(launcher)
}

// Shared are the shared directories of this process.
type Shared struct {
	shareddirs.List
	ServerFlags []string  // muster's global flags, for the server
	Notes       io.Writer // gets the warnings
}

// ParseShared reads the values of the option or, if it was not given, the variable.
func ParseShared(values []string, notes io.Writer) Shared {
	if len(values) == 0 {
		values = []string{os.Getenv(shareddirs.Variable)}
	}
	cwd, _ := unix.Getwd() // it may have been deleted
	return Shared{List: shareddirs.Parse(values, cwd, os.Getenv("HOME")), Notes: notes}
}

// Enter executes this program again, with the same PID and arguments, in a view in which muster serves the directories.
// There it returns at once. It also returns, with a warning, if that is not possible, or if check says why the command
// would not work in a view. The only error is that of ctx.
//
// The tasks of one launch on a node share the view and its server. It ends with their processes.
func (s Shared) Enter(ctx context.Context, check func(dirs []shareddirs.Dir) error) error {
	if entered {
		return nil
	}
	s.warn(s.Warnings...)
	dirs := s.Unserved()
	if len(dirs) == 0 {
		return nil
	}
	err := check(dirs)
	if err == nil {
		err = s.execInView(ctx, dirs)
	}
	if err != nil && ctx.Err() == nil {
		s.warn(shareddirs.Fallback(err, shareddirs.Paths(dirs)...))
	}
	return ctx.Err()
}

func (s Shared) warn(lines ...string) {
	for _, line := range lines {
		fmt.Fprintf(s.Notes, "muster: %s\n", render.Sanitize([]byte(line)))
	}
}

// execInView returns nil if the server has refused all directories, and has said why.
func (s Shared) execInView(ctx context.Context, dirs []shareddirs.Dir) error {
	self, err := os.Executable()
	if err != nil {
		return err
	}
	if strings.Contains(self, "=") { // env(1) would take it for a variable
		return errors.New("muster's path contains '='")
	}
	attaching, cancel := context.WithTimeout(ctx, shareddirs.Timeout+time.Minute)
	defer cancel()
	args := slices.Concat([]string{ServeSharedCommand, "--quiet"}, s.ServerFlags)
	for _, d := range dirs {
		args = append(args, d.String())
	}
	lease, view, err := attach(attaching, fmt.Sprint(args), args)
	if err != nil {
		return err
	}
	defer func() { _, _ = lease.Release() }()
	if len(view.Served) == 0 {
		s.warn(view.Warnings...)
		return nil
	}
	if err := probeView(ctx, view.View, self); err != nil {
		return err
	}
	env, assignments := jobenv.Split(os.Environ())
	command, err := view.Command(slices.Concat(assignments, []string{self}, os.Args[1:])...)
	if err != nil {
		return err
	}
	s.warn(view.Warnings...)
	env = append(env, fmt.Sprintf("%s=%d %s", enteredVariable, launch.LauncherPID(), os.Args[0]))
	signal.Reset(unix.SIGINT, unix.SIGTERM, unix.SIGHUP) // the exec would lose one that was caught, and undo nohup
	if err := errors.Join(ctx.Err(), lease.KeepUntilExit()); err != nil {
		return err
	}
	return runtime.Exec(command[0], command, env)
}

// probeView tries to enter a view, because a failure after the exec could not fall back any more.
func probeView(ctx context.Context, view runtime.View, self string) error {
	args, err := view.Command("/bin/sh", "-c", `test -x "$0"`, self)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, viewProbeTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, args[0], args[1:]...)
	cmd.Env, cmd.WaitDelay = []string{}, time.Second
	out, err := cmd.CombinedOutput()
	if err != nil {
		return fmt.Errorf("entering the mount namespace: %w: %s", err, out)
	}
	return nil
}
