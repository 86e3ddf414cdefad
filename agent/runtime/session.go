package runtime

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// What callers decide on.
var (
	// ErrUnsupported says that this host lacks what running needs: namespaces or FUSE.
	ErrUnsupported = errors.New("not supported on this host")
	// ErrNoSpace says that the private tmpfs is full.
	ErrNoSpace = errors.New("the container's writable layer is full; a larger --run-writable-size may help")
	// ErrLayer says that the kernel has refused HoldOptions.Layer.
	ErrLayer = errors.New("the directory cannot hold a writable layer")
)

// A CommandError says that the command is to blame, with the exit code that docker gives.
type CommandError struct {
	Code int // 126: cannot be executed, 127: not found
	Text string
}

func (e *CommandError) Error() string { return e.Text }

// Options are what is known before the image is.
type Options struct {
	Binds        []Bind
	WritableSize int64  // bytes of memory for what the command writes; 0 is half of the memory
	Terminal     bool   // give the command a terminal of its own, joined to the caller's
	Context      string // SELinux context of the tree's files
	PrivatePIDs  bool   // give the command a PID namespace; not for a rank
	KeepRoot     bool   // for Session.FinalRoot

	// Interactive says that standard input and output are terminals. It implies Terminal for a command that cannot share them.
	Interactive bool
}

func (o Options) hasTerminal() bool { return o.Terminal || o.Interactive }

// A Command is what to run. Paths and users are the image's.
type Command struct {
	Args []string
	Env  []string // KEY=VALUE, later ones win; HOME and PATH are added when missing
	Dir  string   // "" is /; made when missing
	User string   // "" is root for root; names are looked up in the image. For others only themselves

	Umask    int // with HasUmask; otherwise 022
	HasUmask bool
}

// A Session is one stage. It serves one command.
type Session struct {
	wire    *wire
	device  *os.File
	options *Options
	tty     *os.File                // the caller's controlling terminal, if the session runs a command
	remain  bool                    // the command has left processes, for which the stage stays
	kept    []*os.File              // see FinalRoot
	signal  int                     // that killed the command
	pid     int                     // of the stage
	share   *share                  // of its user namespace, if other image servers may join it
	scratch atomic.Pointer[scratch] // removed by Close
	done    chan struct{}           // closed when the stage has ended
	status  error                   // of the stage, once done is closed
}

// insideName is the stage's os.Args[0]. It must not match "pkill -f muster": a relay drops the signals that the stage gets too.
const insideName = "container-stage"

// closeWait bounds how long killed processes may take to exit.
const closeWait = 10 * time.Second

// Start makes the namespaces and mounts an empty FUSE connection in them; the caller serves Device.
// ctx bounds Start only.
func Start(ctx context.Context, o Options) (*Session, error) {
	return start(ctx, setup{Options: o}, nil, nil)
}

// start starts a stage, in userNS if that is not nil. tree is the shared mount, for a rank.
func start(ctx context.Context, first setup, userNS, tree *os.File) (*Session, error) {
	front, socket, err := pair()
	if err != nil {
		return nil, err
	}
	s := &Session{wire: front, options: &first.Options, done: make(chan struct{})}
	err = s.supervise(func() (*os.Process, error) {
		if userNS != nil {
			return forkStageInto(userNS, !first.Role.runsCommand(), socket)
		}
		return forkStage(first, socket)
	})
	_ = socket.Close()
	if err != nil {
		_ = front.Close()
		return nil, namespaceError(err)
	}
	if first.Role.runsCommand() {
		s.tty, _ = os.Open("/dev/tty") // fails without a controlling terminal
		first.Caller, first.HasTTY, first.Nohup = callerAccount(ctx), s.tty != nil, underNohup
	}
	m, err := front.call(ctx, message{Setup: &first}, tree)
	if s.device = m.file(0); err == nil && s.device != nil {
		// FUSE's readers block in read(2), outside the poller.
		err = os.NewSyscallError("setnonblock", syscall.SetNonblock(int(s.device.Fd()), false))
	}
	if err != nil {
		return nil, errors.Join(s.lost(err), s.Close())
	}
	return s, nil
}

// supervise starts the stage and waits for it on one locked thread, because the death signal is sent when the parent
// thread exits, not the process.
func (s *Session) supervise(fork func() (*os.Process, error)) error {
	forked := make(chan error)
	go func() {
		runtime.LockOSThread() // never unlocked: the thread exits after the stage
		p, err := fork()
		if err != nil {
			forked <- err
			return
		}
		s.pid = p.Pid
		forked <- nil
		state, err := p.Wait()
		if err == nil && !state.Success() {
			err = &exec.ExitError{ProcessState: state}
		}
		s.status = err
		close(s.done)
	}()
	return <-forked
}

// Device is the descriptor of the mounted tree. The caller closes it.
func (s *Session) Device() *os.File { return s.device }

// resolve prepares spec for the stage, whose view of the host has changed since it opened the binds of the options.
func (s *Session) resolve(spec Spec, jobDirs []string) Spec {
	root := spec.Root
	// The job's directories get mounts of their own even below /tmp, because hiddenSoftware examines only those.
	root.Binds = slices.Concat(hostBinds(root.Optional), hostBinds(jobDirs), root.Binds)
	for i, b := range root.Binds {
		if b.Tmpfs || slices.Contains(s.options.Binds, b) {
			continue
		}
		if source, err := filepath.EvalSymlinks(b.Source); err == nil { // the stage reports a missing one
			root.Binds[i].Source = source
		}
	}
	return Spec{Root: root, Command: spec.Startup.Wrap(spec.Command)}
}

// RunSpec runs the command of spec and returns its exit code, which is 128 + N if signal N has killed it. The settings in spec
// replace the Binds of the session's options. Signals from the channel signals are forwarded to the
// command, except that SIGWINCH resizes the command's terminal if it has one.
//
// Cancelling ctx has an effect only until the command runs. At that point RunSpec calls the function started. From then on, the
// caller should forward signals instead of cancelling ctx.
func (s *Session) RunSpec(ctx context.Context, spec Spec, signals <-chan os.Signal, started func()) (int, error) {
	stop := context.AfterFunc(ctx, func() { _ = s.wire.conn.Close() })
	defer stop()
	jobDirs := Spec{JobDirs: spec.JobDirs}.ResolveRoot().Optional
	spec = s.resolve(spec, jobDirs)
	spec.Root.WritableSize = s.options.WritableSize
	layer := newScratch(spec.Root, "/var/tmp", privateDir, os.Getenv("TMPDIR"))
	s.scratch.Store(layer)
	var layerLock *os.File
	if layer != nil {
		layerLock = layer.dir
	}
	if s.options.PrivatePIDs && foregroundOf(s.tty) == unix.Getpgrp() {
		defer reclaimForeground(s.tty)
	}
	if err := s.wire.send(message{Spec: &spec, JobDirs: jobDirs, Scratch: layer.path()}, layerLock); err != nil {
		return 0, s.lost(err)
	}
	m, err := s.wire.receive()
	if err == nil && m.Started != nil {
		started() // before ctx is let go, so that a signal goes one way or the other
	}
	if !stop() && ctx.Err() != nil {
		return 0, ctx.Err()
	}
	switch {
	case err != nil:
		return 0, s.lost(err)
	case m.Started == nil:
		return 0, errors.New("the container did not start the command")
	}
	m, err = s.attend(m, signals)
	switch {
	case err != nil:
		return 0, s.lost(err)
	case m.Exited == nil:
		return 0, errors.New("the container did not report the command's exit status")
	}
	s.signal, s.remain, s.kept = m.Exited.Signal, m.Remain, m.files
	return m.Exited.Code, nil
}

// attend connects the caller's signals, and any second terminal, to the command that m announces. It returns the stage's last message.
func (s *Session) attend(m message, signals <-chan os.Signal) (_ message, err error) {
	var t *terminal
	var poll <-chan time.Time
	if master := m.file(0); master != nil {
		t, poll = joinTerminal(master, os.Stdin, os.Stdout), time.Tick(pollInterval)
		defer t.Close()
	}
	stopRequests := make(chan os.Signal, 1)
	if m.Started.OwnSession { // the front stops when the command has
		signal.Notify(stopRequests, unix.SIGTSTP)
		defer signal.Stop(stopRequests)
	}
	stopped := make(chan struct{}) // closed after the last message
	go func() {
		defer close(stopped)
		for m, err = s.wire.receive(); m.Stopped; m, err = s.wire.receive() {
			stopped <- struct{}{}
		}
	}()
	forward := func(sig os.Signal) { _ = s.wire.send(message{Signal: int(sig.(syscall.Signal))}) }
	for {
		t.attach()
		select {
		case <-poll:
		case sig := <-stopRequests:
			forward(sig)
		case sig := <-signals:
			if sig == unix.SIGWINCH && t != nil {
				t.resize()
			} else {
				forward(sig)
			}
		case _, isStopped := <-stopped:
			if !isStopped {
				return m, err
			}
			t.detach()
			suspend(t != nil) // the rest of the job has not seen a Ctrl-Z that went to the second terminal
			forward(unix.SIGCONT)
		}
	}
}

// lost explains a broken socket: the stage has ended without a word.
func (s *Session) lost(err error) error {
	if !disconnected(err) {
		return err
	}
	select {
	case <-s.done:
		if s.status != nil {
			return fmt.Errorf("the process that holds the container ended: %w", s.status)
		}
	case <-time.After(closeWait):
	}
	return errors.New("the process that holds the container exited unexpectedly")
}

// Close ends the stage and the container's processes, and waits for that. It leaves them running if they have outlived the command. It
// may be called at any time, more than once, and accepts nil.
func (s *Session) Close() error {
	if s == nil {
		return nil
	}
	s.share.Close()
	closeFiles(s.kept)
	_ = s.tty.Close()
	if s.remain {
		_ = s.wire.send(message{Remain: true}) // the stage may have been killed, or Close called before
		_ = s.wire.Close()
		return nil
	}
	_ = s.wire.Close()
	select {
	case <-s.done:
		s.scratch.Swap(nil).Close()
		return nil
	case <-time.After(closeWait):
		return fmt.Errorf("the container's processes did not end within %s", closeWait)
	}
}

func (f *failure) asError() error {
	switch {
	case f.Code != 0:
		return &CommandError{f.Code, f.Text}
	case f.Unsupported:
		return fmt.Errorf("%w: %s", ErrUnsupported, strings.TrimPrefix(f.Text, ErrUnsupported.Error()+": "))
	case f.Layer:
		return fmt.Errorf("%w: %s", ErrLayer, strings.TrimPrefix(f.Text, ErrLayer.Error()+": "))
	case f.NoSpace:
		return fmt.Errorf("%w: %s", ErrNoSpace, f.Text)
	}
	return errors.New(f.Text)
}

func asFailure(err error) *failure {
	f := &failure{Text: err.Error(), Unsupported: errors.Is(err, ErrUnsupported), NoSpace: errors.Is(err, unix.ENOSPC)}
	f.Layer = errors.Is(err, ErrLayer)
	if c, ok := errors.AsType[*CommandError](err); ok {
		f.Code = c.Code
	}
	return f
}
