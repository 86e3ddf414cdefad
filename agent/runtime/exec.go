package runtime

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/jobenv"
)

// execFlag, as the argument before a descriptor number, makes this program execute a command in the container.
const execFlag = "--" + execName

// openSelf opens this program so that it can be executed where the host's files are not visible. For a dynamically
// linked build, the libraries follow, and the dynamic linker comes last.
func openSelf() (files []*os.File, err error) {
	maps, err := os.ReadFile("/proc/self/maps")
	if err != nil {
		return nil, err
	}
	program, _ := os.Readlink(selfExe)
	paths, linker := []string{selfExe}, []string(nil)
	for line := range strings.Lines(string(maps)) {
		switch f := strings.Fields(line); {
		case len(f) != 6 || f[1] != "r-xp" || f[5] == program || !filepath.IsAbs(f[5]):
		case strings.HasPrefix(filepath.Base(f[5]), "ld"):
			linker = f[5:]
		default:
			paths = append(paths, f[5])
		}
	}
	if linker == nil {
		paths = paths[:1]
	}
	for _, path := range append(paths, linker...) {
		f, err := openPath(unix.AT_FDCWD, path, 0)
		if err != nil {
			return nil, &os.PathError{Op: "open", Path: path, Err: err}
		}
		files = append(files, f)
	}
	return files, nil
}

// selfCommand returns the command line that executes the files of openSelf from the given descriptors.
func selfCommand(fds []int) (args []string) {
	for _, fd := range fds {
		args = append(args, fmt.Sprintf("/proc/self/fd/%d", fd))
	}
	if last := len(args) - 1; last > 0 {
		return []string{args[last], "--preload", strings.Join(args[1:last], ":"), args[0]}
	}
	return args
}

// A helper is an instance of this program that a runtime starts in the container in place of the user's command. The helper
// then executes the command. The runtime never sees the command's arguments and environment variables, so it can neither alter
// them nor be affected by them.
//
// Unless the command has its own terminal, the runtime's standard streams are not connected to the caller's. If they were, runc and
// crun would change the owner of redirected files, and a runtime that fails would write into the command's output.
type helper struct {
	args    []string    // the command line that the runtime has to start
	files   descriptors // the descriptors that the runtime has to pass on
	output  *os.File    // the runtime's standard output and error
	process process
	wire    *wire
	socket  *os.File // the helper's end of the connection in the wire field
}

// newHelper prepares a helper that inherits the descriptors in files and executes p. The caller must close the helper.
func (s *stage) newHelper(p process, files descriptors) (*helper, error) {
	output, err := memoryFile("runtime-output")
	if err != nil {
		return nil, err
	}
	h := &helper{output: output}
	h.wire, h.socket, err = pair()
	if err != nil {
		_ = h.output.Close()
		return nil, err
	}
	var self []int
	for _, f := range s.self {
		self = append(self, files.add(f))
	}
	p.Streams = map[int]int{}
	for fd, f := range s.callerStreams {
		if f != nil {
			p.Streams[fd] = files.add(f)
		}
	}
	p.Private = slices.AppendSeq(slices.Concat(p.Private, self), maps.Values(p.Streams))
	h.args = append(selfCommand(self), execFlag, strconv.Itoa(files.add(h.socket)))
	h.files, h.process = files, p
	return h, nil
}

func (h *helper) close() {
	closeFiles([]*os.File{h.output, h.socket})
	_ = h.wire.Close()
}

// runtimeCommand returns the command that runs a runtime with the helper's descriptors.
func (h *helper) runtimeCommand(args, env []string) *exec.Cmd {
	return &exec.Cmd{Path: args[0], Args: args, Env: jobenv.For(args[0], env), ExtraFiles: h.files, Stdout: h.output, Stderr: h.output}
}

// execute sends the command to the helper, and sets r.pid and r.helper. The caller must already have started the
// runtime that starts the helper.
func (h *helper) execute(runtimeName string, r *running) error {
	_ = h.socket.Close()
	// No timeout is needed: this process exits if its parent, which called Start, gives up.
	m, err := h.wire.call(context.Background(), message{Exec: &h.process})
	if disconnected(err) {
		err = h.runtimeError(runtimeName, waitChild(r.ends))
	}
	if err == nil {
		r.pid, r.helper = m.Started.PID, m.file(0)
	}
	if err != nil {
		r.drop()
	}
	return err
}

// maxRuntimeOutput is how many bytes of a failed runtime's output are reported.
const maxRuntimeOutput = 2 << 10

// runtimeError returns the error for a runtime that exited before it started the command. The error includes the runtime's
// output, joined into one line.
func (h *helper) runtimeError(runtimeName string, code int) error {
	text := fmt.Sprintf("%s exited with code %d before it started the command", runtimeName, code)
	output, _ := io.ReadAll(io.NewSectionReader(h.output, 0, maxRuntimeOutput))
	if words := strings.Fields(string(output)); len(words) > 0 {
		text += ": " + strings.Join(words, " ")
	}
	return errors.New(text)
}

// startThrough starts p through a runtime whose command line is wrapper. The helper's command line is appended to wrapper.
func (s *stage) startThrough(wrapper, env []string, p process) (_ running, err error) {
	// In the group of process 1, a program that signals its group by number would call kill(-1).
	if p.SharesTerminal || p.OwnTerminal || unix.Getpgrp() == 1 {
		s.watcher, err = watchGroup()
		if err != nil {
			return running{}, err
		}
		p.ProcessGroup = s.watcher.pid
	}
	h, err := s.newHelper(p, inherited())
	if err != nil {
		return running{}, err
	}
	defer h.close()
	cmd := h.runtimeCommand(slices.Concat(wrapper, h.args), append(s.runtimeEnv(), env...))
	r, err := s.spawn(cmd)
	if err == nil {
		err = h.execute(cmd.Path, &r)
	}
	return r, err
}

// awaitExec waits for the result of exec: the socket closes if it succeeds.
func awaitExec(socket *os.File) error {
	w, err := newWire(socket)
	if err != nil {
		return err
	}
	defer w.Close()
	if _, err := w.receive(); !disconnected(err) {
		return err
	}
	return nil
}

// execMain is the main function of a helper. It only returns if it fails.
func execMain() error {
	runtime.LockOSThread() // capabilities and the signal mask belong to the thread
	w, err := parentWire()
	if err != nil {
		return err
	}
	m, err := w.receive()
	if err != nil {
		return err
	}
	// The runtime may keep a copy of the first socket open, so the result needs another.
	result, socket, err := pair()
	if err != nil {
		return err
	}
	resetSignals()
	if m.Exec.JobControl {
		m.Exec.becomeJob()
	} else if m.Exec.ProcessGroup != 0 {
		_ = unix.Setpgid(0, m.Exec.ProcessGroup) // as in becomeJob
	}
	if err := w.send(message{Started: &started{PID: os.Getpid()}}, socket); err != nil {
		return err
	}
	_ = socket.Close()
	if m.Exec.JobControl {
		goAhead, err := result.receive()
		if err == nil && goAhead.file(0) != nil {
			err = m.Exec.announceModeChanges(goAhead.file(0))
		}
		if err != nil {
			return err
		}
		if goAhead.Nohup {
			sigaction(int(unix.SIGHUP), &ignoreAction)
		}
	}
	return result.send(message{Failed: asFailure(m.Exec.execute())})
}

// becomeJob gives the helper the process group and the signal actions of the command, whose signals it may get from now on.
func (p *process) becomeJob() {
	if !p.OwnTerminal {
		_ = unix.Setpgid(0, p.ProcessGroup) // fails if the runtime has made it a session leader, which leads a group too
	}
	for _, sig := range []unix.Signal{unix.SIGHUP, unix.SIGINT, unix.SIGQUIT, unix.SIGTERM, unix.SIGUSR1, unix.SIGUSR2, unix.SIGALRM} {
		sigaction(int(sig), new(signalAction))
	}
}

func (p *process) execute() error {
	if err := p.connectStreams(); err != nil {
		return err
	}
	// Change to the working directory before dropping privileges, so that, as in Docker, the command's user needs no permission
	// to enter it. If that fails, try again as the command's user, because NFS may deny access to root.
	dirErr := unix.Chdir(p.Dir)
	if p.NewKeyring {
		_, _ = unix.KeyctlInt(unix.KEYCTL_JOIN_SESSION_KEYRING, 0, 0, 0, 0) // fails where keyrings are not available
	}
	if p.SharesTerminal && !p.Unprivileged {
		if err := denyTerminalInjection(); err != nil {
			return err
		}
	}
	if err := dropPrivileges(p); err != nil {
		return err
	}
	if dirErr != nil {
		dirErr = unix.Chdir(p.Dir)
	}
	if dirErr != nil {
		return fmt.Errorf("working directory: %w", &os.PathError{Op: "chdir", Path: p.Dir, Err: dirErr})
	}
	for _, fd := range p.Private {
		unix.CloseOnExec(fd)
	}
	unix.Umask(p.Umask)
	err := syscall.Exec(p.Path, p.Args, p.Env)
	text := fmt.Sprintf("%s cannot be executed: %v", filepath.Clean(p.Path), err)
	if errors.Is(err, unix.ENOENT) {
		return &CommandError{127, text + " (is its interpreter in the image?)"}
	}
	return &CommandError{126, text}
}

// connectStreams connects this process's standard streams to the descriptors meant for the command. If the command has its own
// terminal, the runtime has already connected it. In a container started by root, the command's user is made the owner of that
// terminal, so that programs can open /dev/stdout.
func (p *process) connectStreams() error {
	if p.OwnTerminal && !p.Unprivileged {
		_ = unix.Fchown(unix.Stdout, p.UID, -1) // ignore the error, because the open descriptors still work
	}
	for fd, from := range p.Streams {
		if err := unix.Dup3(from, fd, 0); err != nil {
			return os.NewSyscallError("dup3", err)
		}
	}
	return nil
}

// dropPrivileges leaves a user nothing, and root docker's default capabilities.
func dropPrivileges(p *process) error {
	if p.Unprivileged {
		if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
			return os.NewSyscallError("no_new_privs", err)
		}
		if p.RemapRoot {
			return fakeRootCalls()
		}
		return nil // executed as not-root without ambient capabilities: none are left
	}
	for c := 0; c <= unix.CAP_LAST_CAP; c++ {
		if containerCapabilities[c] != "" {
			continue
		}
		// EINVAL: the kernel does not know this one, so nobody has it.
		if err := unix.Prctl(unix.PR_CAPBSET_DROP, uintptr(c), 0, 0, 0); err != nil && !errors.Is(err, unix.EINVAL) {
			return os.NewSyscallError("dropping capabilities", err)
		}
	}
	if err := unix.Setgroups(p.Groups); err != nil {
		return os.NewSyscallError("setgroups", err)
	}
	if err := unix.Setresgid(p.GID, p.GID, p.GID); err != nil {
		return os.NewSyscallError("setgid", err)
	}
	if err := unix.Setresuid(p.UID, p.UID, p.UID); err != nil {
		return os.NewSyscallError("setuid", err)
	}
	return nil
}
