package runtime

import (
	"errors"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"runtime"
	"syscall"

	"golang.org/x/sys/unix"
)

// launch makes the assembled root the stage's own, which releases the host's mounts, and starts p in it. The descriptors in files
// become p's standard streams. launch returns the process ID.
func (s *stage) launch(p process, files []*os.File) (int, error) {
	if !s.user {
		if err := s.protectKernelFiles(); err != nil {
			return 0, err
		}
	}
	if err := s.pivot(); err != nil {
		return 0, err
	}
	if s.nohup {
		signal.Ignore(unix.SIGHUP) // the command inherits this
	}
	// The forking thread keeps its Go processor until the kernel has read the program from the image. Another one must notice
	// meanwhile that the front has given up.
	runtime.GOMAXPROCS(2)
	var pid int
	started := make(chan error)
	go func() {
		runtime.LockOSThread() // never unlocked, because the restrictions stay with the thread
		err := p.restrictThread()
		if err == nil {
			pid, err = p.start(append(files, inherited()...))
		}
		started <- err
		select {} // the command would get its death signal if this thread exited
	}()
	err := <-started
	return pid, err
}

// start executes p as a child of the calling thread.
func (p process) start(files []*os.File) (int, error) {
	attr := &syscall.ProcAttr{Env: p.Env, Sys: &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: p.OwnSession}}
	for _, f := range files {
		attr.Files = append(attr.Files, f.Fd()) // -1 for nil, which closes the descriptor
	}
	if p.OwnTerminal {
		attr.Sys.Foreground, attr.Sys.Ctty = true, int(files[0].Fd())
	}
	if p.RemapRoot { // root of a nested user namespace cannot change the stage's mounts
		withUserNamespace(attr.Sys, 0, 0)
		attr.Sys.AmbientCaps = nil
	}
	if !p.Unprivileged {
		attr.Sys.Credential = &syscall.Credential{Uid: uint32(p.UID), Gid: uint32(p.GID)}
		for _, group := range p.Groups {
			attr.Sys.Credential.Groups = append(attr.Sys.Credential.Groups, uint32(group))
		}
	}
	// As in Docker, the command's user needs no permission to enter the working directory. If root cannot enter it, as on NFS, the
	// child tries again as that user.
	dirErr := os.Chdir(p.Dir)
	if dirErr != nil {
		attr.Dir = p.Dir
	}
	defer func() { _ = os.Chdir("/") }()
	unix.Umask(p.Umask)
	defer unix.Umask(defaultUmask)
	resetSignals()
	pid, err := syscall.ForkExec(p.Path, p.Args, attr)
	switch {
	case err == nil:
		return pid, nil
	case dirErr != nil:
		return 0, fmt.Errorf("working directory: %w", dirErr)
	}
	return 0, p.explain(err)
}

// explain tells from the errno of a failed start whether the command is at fault.
func (p process) explain(err error) error {
	text := fmt.Sprintf("%s cannot be executed: %v", filepath.Clean(p.Path), err)
	isNamespaceError := errors.Is(err, unix.EPERM) || errors.Is(err, unix.ENOSPC)
	switch {
	case p.RemapRoot && isNamespaceError:
		return namespaceError(err)
	case errors.Is(err, unix.EBADF), errors.Is(err, unix.EAGAIN):
		return fmt.Errorf("starting the command: %w", blameFileLimit(err))
	case errors.Is(err, unix.ENOENT):
		return &CommandError{127, text + " (is its interpreter in the image?)"}
	}
	return &CommandError{126, text}
}
