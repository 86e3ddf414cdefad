package runtime

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"
)

// A starter starts a process in the assembled root.
type starter struct {
	name  string // also of its program, except for builtin
	start func(s *stage, binary string, p process) (running, error)
}

// A running is a command that was started.
type running struct {
	pid      int      // its own process
	ends     int      // the child of the stage whose end tells the command's: pid, or a runtime that stays above it
	terminal *os.File // the master of its terminal, if it has one
	helper   *os.File // a socket that the helper closes when it executes the command
}

var (
	builtin = starter{"builtin", (*stage).startBuiltin}

	// The first is the default. The others change the user's ID, the limits or the session, so a default that depended on
	// what is installed would give different results on different nodes.
	rootStarters = []starter{
		builtin,
		{"runc", (*stage).startRunc},
		{"crun", (*stage).startCrun},
	}
	userStarters = []starter{
		builtin,
		{"bwrap", (*stage).startBwrap},
		{"ch-run", (*stage).startChRun},
		{"apptainer", (*stage).startApptainer},
		{"runc", (*stage).startRunc},
	}
)

func starters(root bool) []starter {
	if root {
		return rootStarters
	}
	return userStarters
}

// Names are the runtimes for root, or for others, the default first.
func Names(root bool) (names []string) {
	for _, st := range starters(root) {
		names = append(names, st.name)
	}
	return names
}

// Installed is where the program of a runtime is, "" when it is not there or the runtime needs none.
func Installed(name string) (path string) {
	if name != builtin.name && slices.Contains(append(Names(true), Names(false)...), name) {
		path, _ = lookPath(name)
	}
	return path
}

// lookPath finds a runtime also where the PATH of a user does not lead.
// It skips the Apptainer wrapper, which would take the container's root for another image.
func lookPath(name string) (string, error) {
	usual := []string{"/usr/sbin", "/sbin", "/usr/bin", "/usr/local/bin", "/usr/local/sbin"}
	for _, dir := range append(filepath.SplitList(os.Getenv("PATH")), usual...) {
		p, err := exec.LookPath(filepath.Join(dir, name))
		if err == nil && filepath.IsAbs(dir) && !isSameFile(p, "/proc/self/exe") {
			return p, nil
		}
	}
	return "", fmt.Errorf("%w: %s is not installed", ErrUnsupported, name)
}

// CheckRank reports whether the caller can run an MPI rank with the named runtime; "" is the default.
func CheckRank(name string) error {
	if os.Geteuid() == 0 || name == "" || name == builtin.name {
		return nil
	}
	return fmt.Errorf("runtime %s puts each MPI rank in its own user namespace, which breaks shared-memory transports", name)
}

// runtimeEnv is the environment of a runtime's program. The caller's other variables, such as APPTAINER_BIND or
// LISTEN_FDS, would change the container.
func (s *stage) runtimeEnv() []string {
	return []string{
		"PATH=" + cmp.Or(os.Getenv("PATH"), DefaultPath), "LD_LIBRARY_PATH=" + os.Getenv("LD_LIBRARY_PATH"),
		"HOME=" + filepath.Join(s.dir, "state"), "USER=" + s.caller.Name,
	}
}

// launch starts a helper for p with the runtime that was asked for.
func (s *stage) launch(p process) (running, error) {
	all := starters(!s.user)
	if s.user && s.role == rank {
		all = []starter{builtin} // see CheckRank
	}
	name := cmp.Or(s.o.Runtime, builtin.name)
	chosen := slices.IndexFunc(all, func(st starter) bool { return st.name == name })
	if chosen < 0 {
		return running{}, fmt.Errorf("%w: no runtime %q for this user: it must be one of %s", ErrUnsupported, name, strings.Join(Names(!s.user), ", "))
	}
	if name == builtin.name {
		return builtin.start(s, "", p)
	}
	s.reveal(filepath.SplitList(os.Getenv("PATH"))...)
	binary, err := lookPath(name)
	if err != nil {
		return running{}, err
	}
	return all[chosen].start(s, binary, p)
}

// spawn starts a runtime's program as the plain caller: what the stage may do in its user namespace is
// not inherited. With a terminal the program is in its foreground.
func (s *stage) spawn(cmd *exec.Cmd) (r running, err error) {
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: s.o.JobControl}
	if s.spec.RemapRoot { // root of a nested user namespace cannot change the stage's mounts
		withUserNamespace(cmd.SysProcAttr, 0, 0)
		cmd.SysProcAttr.AmbientCaps = nil
	}
	var slave *os.File
	if s.o.Terminal {
		if r.terminal, slave, err = openTerminal(s.root); err != nil {
			return r, err
		}
		defer slave.Close()
		// The stage leads the session, so that it does not end with a runtime that Ctrl-C kills.
		if err := unix.IoctlSetInt(int(slave.Fd()), unix.TIOCSCTTY, 0); err != nil {
			r.drop()
			return r, os.NewSyscallError("setting the terminal", err)
		}
		cmd.Stdin, cmd.Stdout, cmd.Stderr = slave, slave, slave
		cmd.SysProcAttr.Foreground, cmd.SysProcAttr.Ctty = true, int(slave.Fd())
		cmd.SysProcAttr.Pgid = s.watcher.pid
	}
	r.pid, err = s.forkPlain(cmd)
	r.ends = r.pid
	if err != nil {
		r.drop()
	}
	return r, err
}

// drop lets go of the terminal of a command that is not to be used.
func (r *running) drop() {
	if r.terminal != nil {
		_ = r.terminal.Close()
		r.terminal = nil
	}
}

// forkPlain starts cmd without inheritable capabilities and does not wait for it: reap does.
func (s *stage) forkPlain(cmd *exec.Cmd) (int, error) {
	cmd.Dir = "/" // the caller's working directory may be deleted or inaccessible
	started := make(chan error)
	go func() {
		// Ambient capabilities and the signal mask belong to the thread that forks, so it is never reused.
		runtime.LockOSThread()
		resetSignals()
		var err error
		if s.user {
			err = os.NewSyscallError("prctl", unix.Prctl(unix.PR_CAP_AMBIENT, unix.PR_CAP_AMBIENT_CLEAR_ALL, 0, 0, 0))
		}
		if err == nil {
			err = cmd.Start()
		}
		started <- blameFileLimit(err)
		if err == nil {
			select {} // the child would get its death signal if this thread exited
		}
	}()
	if err := <-started; err != nil {
		return 0, err
	}
	return cmd.Process.Pid, nil
}

// waitChild waits for the end of one child and returns its exit code.
func waitChild(pid int) int {
	var ws unix.WaitStatus
	for {
		_, err := unix.Wait4(pid, &ws, 0, nil)
		if !errors.Is(err, unix.EINTR) {
			return ws.ExitStatus()
		}
	}
}
