package runtime

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"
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

// startThrough has a runtime's command line start this program in the container, which then executes p. The runtime
// never sees the arguments and variables of p, so it can neither alter them nor be affected by them.
func (s *stage) startThrough(wrapper, env []string, p process) (running, error) {
	w, socket, err := pair()
	if err != nil {
		return running{}, err
	}
	defer w.Close()
	files := inherited()
	for _, f := range s.self {
		p.Private = append(p.Private, files.add(f))
	}
	args := slices.Concat(wrapper, selfCommand(p.Private), []string{execFlag, strconv.Itoa(files.add(socket))})
	r, err := s.spawn(&exec.Cmd{Path: args[0], Args: args, Env: append(s.runtimeEnv(), env...), ExtraFiles: files})
	_ = socket.Close()
	if err != nil {
		return r, err
	}
	m, err := w.call(context.Background(), message{Exec: &p}) // the stage exits if the front gives up
	if disconnected(err) {
		err = fmt.Errorf("%s exited with code %d before it started the command", args[0], waitChild(r.ends))
	}
	if err == nil {
		r.pid = m.Started.PID
		err = awaitExec(m.file(0))
	}
	if err != nil {
		r.drop()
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

// execMain is the other side of startThrough. It only returns if it fails.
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
	if err := w.send(message{Started: &started{os.Getpid()}}, socket); err != nil {
		return err
	}
	return result.send(message{Failed: asFailure(m.Exec.execute())})
}

func (p *process) execute() error {
	if err := dropPrivileges(p); err != nil {
		return err
	}
	if err := unix.Chdir(p.Dir); err != nil {
		return fmt.Errorf("working directory: %w", &os.PathError{Op: "chdir", Path: p.Dir, Err: err})
	}
	for _, fd := range p.Private {
		unix.CloseOnExec(fd)
	}
	unix.Umask(p.Umask)
	resetSignals()
	err := syscall.Exec(p.Path, p.Args, p.Env)
	text := fmt.Sprintf("%s cannot be executed: %v", filepath.Clean(p.Path), err)
	if errors.Is(err, unix.ENOENT) {
		return &CommandError{127, text + " (is its interpreter in the image?)"}
	}
	return &CommandError{126, text}
}

// dropPrivileges leaves a user nothing, and root docker's default capabilities.
func dropPrivileges(p *process) error {
	if p.Unprivileged {
		if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
			return os.NewSyscallError("no_new_privs", err)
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
