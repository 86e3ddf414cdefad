package mountd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"os/signal"
	"runtime"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/lazyfs"
)

// Timeouts.
const (
	probeTimeout = 30 * time.Second // from mounting until the root directory answers
	serverWait   = 3 * time.Second  // for a server to end by itself when the mount does
	unmountWait  = 20 * time.Second
	adoptWait    = 30 * time.Second // for a new parent to take over
	upgradeWait  = time.Minute      // for the processes of a new program to get ready
	keepWait     = 30 * time.Second // for a parent to send its descriptors to a Keeper
)

// parent is the state of the process that supervises a mount. Its main goroutine owns the fields; other goroutines
// report to it through events.
type parent struct {
	log    *slog.Logger
	client *pipe // the command, until the mount is ready
	start  message

	fds  *fdSet // holds only the slots until the mount exists
	st   mountState
	live bool // the mount exists, and fds and st describe it

	events  chan event
	server  *server
	control net.Listener // nil where there is none
	upgrade *upgrade     // set in the old parent during an upgrade
	standby *standby     // set in the new parent until it takes over
	tied    *pipe        // connection to the holder of the Tie, or nil
}

// An event is an input to the parent's main loop. Each source has a goroutine that runs as long as the source exists.
type event struct {
	from       *server // the server that it concerns, which may have been replaced since
	message    message
	files      []*os.File
	died       error // the server's process has ended
	clientGone bool  // the command is gone
	mounts     bool  // the mount table changed
	signal     bool  // SIGTERM was received
	linger     bool  // the grace period after a lazy unmount has expired
	respawn    bool  // time to start a server
	probeErr   error // the result of probeRoot, if probed is set
	probed     bool
	control    *controlRequest // a request arrived on the control socket
	tied       *pipe           // the Tie on this connection has ended
	free       bool            // it ended through Free, so the mount stays

	predecessor *message // from the old parent in an upgrade; an empty Kind means that it has exited
	successor   *message // from the new parent in an upgrade; an empty Kind means that it has exited
	up          *upgrade // the upgrade that successor belongs to
}

// A server is the parent's handle to the serving process, which it has either started or adopted.
type server struct {
	pipe *pipe
	proc *os.Process
	last *message // its kindEnded or kindFailed message, if any
}

func runParent(client *pipe, log *slog.Logger, code func(error) int) error {
	runtime.GOMAXPROCS(2) // the parent is mostly idle
	p := &parent{log: log, events: make(chan event, 16)}
	m, files, err := client.read()
	if err != nil {
		return err
	}
	sig := make(chan os.Signal, 1)
	signal.Notify(sig, syscall.SIGTERM)
	go func() {
		<-sig
		p.events <- event{signal: true}
	}()
	switch m.Kind {
	case kindSoon:
		err = p.begin(client, m)
	case kindAdopt:
		err = p.adopt(client, m, files)
	default:
		return fmt.Errorf("unknown start mode %q", m.Kind)
	}
	if err == nil {
		err = p.run()
	}
	switch {
	case errors.Is(err, errHandedOver):
		return nil
	case p.standby != nil:
		p.abortStandby(err)
		return nil
	}
	p.cleanUp()
	if err != nil && p.client != nil {
		if errors.Is(err, syscall.EPIPE) || errors.Is(err, syscall.ECONNRESET) { // a write to the server failed because it had died
			err = fmt.Errorf("%s: %w", serverDied, err)
		}
		m := message{Kind: kindFailed, Error: err.Error(), Code: code(err)}
		if e := (*Error)(nil); errors.As(err, &e) {
			m.Code = e.Code
		}
		_ = p.client.write(m)
		return nil
	}
	return err
}

// begin starts the server of a new mount, waits for the command's start message and forwards it.
func (p *parent) begin(client *pipe, m message) error {
	p.client, p.start, p.fds = client, m, &fdSet{}
	p.st.Group = newCgroup()
	var err error
	if p.fds.slots, err = newSlots(); err != nil {
		return err
	}
	if err := p.fork(); err != nil {
		return err
	}
	if p.start, _, err = client.read(); err != nil {
		return err // the command no longer needs the mount
	}
	go func() {
		_, _, _ = client.read() // no more messages follow; this returns when the socket is closed
		p.events <- event{clientGone: true}
	}()
	return p.server.pipe.write(p.start)
}

// fork starts a server, which waits for a start message.
func (p *parent) fork() error {
	ours, theirs, err := newPipe()
	if err != nil {
		return err
	}
	cmd := process(roleServer, p.start.Dir, "", os.Stderr, theirs)
	err = cmd.Start()
	theirs.Close()
	if err != nil {
		ours.Close()
		return fmt.Errorf("start a server: %w", err)
	}
	go cmd.Wait() // only reap the process; its result arrives over the socket, as a message or EOF
	p.watch(&server{pipe: ours, proc: cmd.Process})
	return nil
}

// watch makes s the current server, and turns its messages and its exit into events.
func (p *parent) watch(s *server) {
	p.server = s
	go func() {
		for {
			m, f, err := s.pipe.read()
			if err != nil {
				// The socket closes only when all the server's threads are exiting, so it no longer touches the slots.
				p.events <- event{from: s, died: err}
				return
			}
			p.events <- event{from: s, message: m, files: f}
		}
	}()
}

// restartServer starts a new server for an existing mount.
func (p *parent) restartServer(standby bool) error {
	m := p.st.Start
	m.Kind, m.Again, m.State, m.Standby = kindStart, true, p.st.State, standby
	var files []*os.File
	m.Files, files = p.fds.pack(false)
	if err := p.fork(); err != nil {
		return err
	}
	return p.server.pipe.write(m, files...)
}

// errGone makes the parent shut down normally.
var errGone = errors.New("unmounted")

func (p *parent) run() error {
	for e := range p.events {
		err := p.handle(e)
		if errors.Is(err, errGone) {
			return nil
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (p *parent) handle(e event) error {
	switch {
	case e.from != nil && e.from != p.server:
		closeAll(e.files)
		return nil // a late event from a server that has been replaced
	case e.died != nil:
		return p.serverDied(e.died)
	case e.from != nil:
		return p.handleServer(e)
	case e.clientGone:
		if p.client != nil {
			return errors.New("the command exited before the mount was ready")
		}
	case e.probed:
		if e.probeErr != nil {
			return fmt.Errorf("mount %s: the root directory is not responding: %w", p.start.Dir, e.probeErr)
		}
		return p.ready()
	case e.mounts:
		if p.live && !p.fds.mounted(p.st) {
			p.linger()
		}
	case e.linger:
		p.log.Warn("a detached mount is still in use; aborting its FUSE connection")
		return errGone
	case e.signal:
		return errGone
	case e.respawn:
		if p.server == nil && (p.upgrade == nil || !p.upgrade.serverKilled) {
			return p.restartServer(false)
		}
	case e.control != nil:
		p.handleControl(e.control)
	case e.tied != nil:
		return p.untie(e.tied, e.free)
	case e.predecessor != nil:
		return p.handlePredecessor(*e.predecessor)
	case e.successor != nil:
		return p.handleSuccessor(e.up, *e.successor)
	}
	return nil
}

func (p *parent) linger() {
	time.AfterFunc(p.start.Linger, func() { p.events <- event{linger: true} })
}

func (p *parent) ready() error {
	// Notify the server first: once Start has returned, the server must survive the death of its parent.
	if err := p.server.pipe.write(message{Kind: kindReady}); err != nil {
		return err
	}
	err := p.client.write(message{Kind: kindReady, PID: os.Getpid()})
	p.client.Close()
	p.client = nil
	return err
}

func (p *parent) handleServer(e event) error {
	m := e.message
	if m.Kind != kindBuilt || p.live {
		closeAll(e.files)
	}
	switch m.Kind {
	case kindEvent:
		if p.client != nil {
			return p.client.write(m)
		}
	case kindFailed:
		if !p.live {
			return &Error{m.Error, m.Code}
		}
		p.server.last = &m
		if p.standby != nil {
			return errors.New(m.Error) // the new server cannot read the mount's state
		}
	case kindEnded:
		if p.server.last == nil {
			p.server.last = &m
		}
	case kindBuilt:
		switch {
		case p.standby != nil:
			return p.standby.predecessor.write(message{Kind: kindBuilt})
		case p.live: // a restarted server does not wait for kindServe
		default:
			if err := p.mount(e); err != nil {
				return err
			}
			m := message{Kind: kindServe}
			var files []*os.File
			m.Files, files = p.fds.pack(false)
			return p.server.pipe.write(m, files...)
		}
	case kindServing:
		if p.client != nil {
			go p.probeRoot()
		}
	}
	return nil
}

// mount mounts what the first server has built.
func (p *parent) mount(e event) error {
	if len(e.files) > 0 {
		p.fds.table = e.files[0]
	}
	compat, err := lazyfs.ParseCompat(os.Getenv(lazyfs.CompatVariable))
	if err != nil {
		return err
	}
	if err := p.fds.newLivenessPipe(); err != nil {
		return err
	}
	if p.fds.dev, err = lazyfs.Mount(context.Background(), p.start.Dir, e.message.Mount); err != nil {
		return err
	}
	p.st = mountState{Version: stateVersion, Slots: lazyfs.SlotsVersion, Start: p.start, State: e.message.State, Group: p.st.Group}
	p.live = true
	if p.st.Conn, err = lazyfs.Mounted(p.start.Dir); err != nil {
		return err
	}
	if p.st.Init, err = e.message.Mount.Negotiate(p.fds.dev, compat); err != nil {
		return err
	}
	if err := p.st.Conn.SetReadahead(p.start.Ahead); err != nil && !errors.Is(err, fs.ErrPermission) && !errors.Is(err, fs.ErrNotExist) {
		p.log.Debug("cannot set readahead", "error", err)
	}
	if err := p.fds.writeState(p.st); err != nil {
		return err
	}
	p.listen()
	return p.watchMounts()
}

// probeRoot stats the mount's root directory and sends the result as an event.
func (p *parent) probeRoot() {
	done := make(chan error, 1)
	go func() {
		_, err := os.Stat(p.start.Dir)
		done <- err
	}()
	var err error
	select {
	case err = <-done:
	case <-time.After(probeTimeout):
		err = context.DeadlineExceeded
	}
	p.events <- event{probed: true, probeErr: err}
}

// watchMounts starts a goroutine that blocks in poll(2) and sends an event whenever the mount table changes.
func (p *parent) watchMounts() error {
	// Not an *os.File: the runtime would poll it too, and each change shows to one poller only.
	fd, err := unix.Open("/proc/self/mountinfo", unix.O_RDONLY|unix.O_CLOEXEC, 0)
	if err != nil {
		return os.NewSyscallError("open /proc/self/mountinfo", err)
	}
	go func() {
		defer unix.Close(fd)
		for {
			n, err := unix.Poll([]unix.PollFd{{Fd: int32(fd), Events: unix.POLLPRI}}, -1)
			if errors.Is(err, unix.EINTR) {
				continue
			}
			if err != nil || n == 0 {
				return
			}
			p.events <- event{mounts: true}
		}
	}()
	return nil
}

// serverDied handles the exit of the server, and restarts it if the mount still needs one.
func (p *parent) serverDied(cause error) error {
	s := p.server
	s.pipe.Close()
	p.server = nil
	switch {
	case !p.live:
		return fmt.Errorf("%s: %w", serverDied, cause)
	case p.standby != nil:
		return fmt.Errorf("its server exited before it was ready: %w", cause)
	case p.upgrade != nil && p.upgrade.serverKilled:
		return p.handOver()
	case s.last != nil && s.last.Error == "":
		return errGone // the server exited normally after an unmount
	case s.last != nil:
		cause = errors.New(s.last.Error)
	}
	if errors.Is(cause, io.EOF) {
		cause = errors.New("killed or crashed; any crash output is above")
	}
	if p.client != nil {
		return fmt.Errorf("%s: %w", serverDied, cause)
	}
	wait, err := p.fds.recordDeath(roleServer)
	if err != nil {
		return fmt.Errorf("%w, last: %w", err, cause)
	}
	p.log.Warn("the server died, starting another", "cause", cause)
	if wait > 0 {
		time.AfterFunc(wait, func() { p.events <- event{respawn: true} })
		return nil
	}
	return p.restartServer(false)
}

// cleanUp unmounts, stops the server, and releases the descriptors and the cgroup.
func (p *parent) cleanUp() {
	if p.control != nil {
		p.control.Close()
	}
	if p.live && p.fds.mounted(p.st) {
		if p.server == nil {
			// No server will answer any more. Fail the waiting requests, so that the unmount can succeed.
			_ = lazyfs.Abort(p.start.Dir)
		}
		if err := p.fds.unmount(p.st); err != nil {
			p.log.Error("unmount", "error", err)
		}
	}
	if p.server != nil {
		// Ask the server to exit before killing it, so that it removes its temporary files.
		_ = p.server.pipe.write(message{Kind: kindEnd})
		kill := time.After(serverWait)
		for gone := time.After(serverWait + 5*time.Second); p.server != nil; {
			select {
			case e := <-p.events:
				if e.from == p.server && e.died != nil {
					p.server = nil
				}
			case <-kill:
				_ = p.server.proc.Kill()
			case <-gone: // it is blocked in the kernel, and will die when it wakes
				p.server = nil
			}
		}
	}
	if p.fds != nil {
		p.fds.Close() // without a Keeper this closes the device for the last time, which fails any waiting requests
	}
	p.st.Group.remove()
}

// process returns the command that runs exe, or this executable if exe is empty, in a role. conn becomes its descriptor
// 3.
func process(role, dir, exe string, log, conn *os.File) *exec.Cmd {
	if exe == "" {
		exe = "/proc/self/exe"
	}
	cmd := exec.Command(exe)
	cmd.Args = []string{processName, role, dir}
	if log != nil {
		cmd.Stdout, cmd.Stderr = log, log
	}
	cmd.ExtraFiles = []*os.File{conn}
	if role == roleParent {
		cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
		cmd.Dir = "/"
	}
	return cmd
}
