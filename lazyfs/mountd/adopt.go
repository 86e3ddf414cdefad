package mountd

import (
	"errors"
	"fmt"
	"os"
	"time"

	"golang.org/x/sys/unix"
)

// startParent starts exe, or this executable if exe is empty, as a parent for the mount on dir. It sends m with the
// mount's descriptors.
func startParent(exe, dir string, log *os.File, k *fdSet, m message) (*pipe, *os.Process, error) {
	ours, theirs, err := newPipe()
	if err != nil {
		return nil, nil, err
	}
	cmd := process(roleParent, dir, exe, log, theirs)
	err = cmd.Start()
	theirs.Close()
	if err != nil {
		ours.Close()
		return nil, nil, fmt.Errorf("start a parent: %w", err)
	}
	go cmd.Wait() // only reap the process; its result arrives over the socket, as a message or EOF
	var files []*os.File
	m.Files, files = k.pack(false)
	if err := ours.write(m, files...); err != nil {
		ours.Close()
		return nil, nil, err
	}
	return ours, cmd.Process, nil
}

// replaceParent calls startParent and waits until the new parent has taken over.
func replaceParent(exe, dir string, log *os.File, k *fdSet, m message, within time.Duration) (*pipe, error) {
	conn, proc, err := startParent(exe, dir, log, k, m)
	if err != nil {
		return nil, err
	}
	conn.setTimeout(within)
	got, files, err := conn.read()
	closeAll(files)
	switch {
	case err != nil:
		err = fmt.Errorf("the new parent exited before it took over: %w", err)
	case got.Kind == kindFailed:
		err = errors.New(got.Error)
	case got.Kind != kindHere:
		err = fmt.Errorf("unexpected message %q from the new parent", got.Kind)
	}
	if err != nil {
		_ = proc.Kill()
		conn.Close()
		return nil, err
	}
	conn.setTimeout(0)
	return conn, nil
}

// A standby holds a new parent's handles to the processes that it will replace in an upgrade.
type standby struct {
	predecessor *pipe
	server      int // pidfd of the old server, or -1 if the kernel has no pidfds
	pid         int
}

// adopt makes p the parent of an existing mount.
func (p *parent) adopt(conn *pipe, m message, files []*os.File) (err error) {
	if m.Standby {
		p.standby = &standby{predecessor: conn, server: -1, pid: m.PID}
		if fd, err := unix.PidfdOpen(m.PID, 0); err == nil {
			p.standby.server = fd
		}
	}
	if p.fds, err = unpack(m, files); err != nil {
		return err
	}
	if p.st, err = p.fds.readState(); err != nil {
		if !m.Standby {
			_ = conn.write(message{Kind: kindFailed, Error: err.Error()})
		}
		return err
	}
	p.start, p.live = p.st.Start, true
	_ = p.st.Group.join() // a parent that a Keeper started is not in the cgroup yet
	switch {
	case m.Standby:
		go func() {
			for {
				m, files, err := conn.read()
				closeAll(files)
				if err != nil {
					m = message{}
				}
				p.events <- event{predecessor: &m}
				if err != nil {
					return
				}
			}
		}()
		return p.restartServer(true)
	case m.PID != 0:
		proc, err := os.FindProcess(m.PID)
		if err != nil {
			return err
		}
		p.watch(&server{pipe: conn, proc: proc})
		_ = conn.write(message{Kind: kindHere, PID: os.Getpid()}) // watch reports it if the server has died
	default:
		if err := p.restartServer(false); err != nil {
			return err
		}
		_ = conn.write(message{Kind: kindHere, PID: os.Getpid()})
		conn.Close()
	}
	return p.supervise()
}

// supervise opens the control socket of an adopted mount and starts watching the mount table.
func (p *parent) supervise() error {
	p.listen()
	err := p.watchMounts()
	if err == nil && !p.fds.mounted(p.st) {
		p.linger()
	}
	return err
}

// handlePredecessor handles a message from the old parent during an upgrade. This parent takes over when it is told to,
// or when both the old parent and the old server have died.
func (p *parent) handlePredecessor(m message) error {
	switch {
	case p.standby == nil:
		return nil
	case m.Kind == kindServe:
	case m.Kind == "" && p.standby.serverEnded():
	case m.Kind == "":
		return errors.New("it was not needed") // the old server starts a parent of its own version
	default:
		return nil
	}
	predecessor := p.standby.predecessor
	p.standby = nil
	err := p.server.pipe.write(message{Kind: kindServe})
	if err == nil {
		_ = predecessor.write(message{Kind: kindServing, PID: os.Getpid()})
	} // otherwise the new server has died, and will be restarted
	predecessor.Close()
	return p.supervise()
}

// serverEnded reports whether the old server has exited. It waits up to a second, because the old parent may have died
// just after killing it.
func (s *standby) serverEnded() bool {
	for end := time.Now().Add(time.Second); time.Now().Before(end); time.Sleep(10 * time.Millisecond) {
		if s.server >= 0 {
			if n, err := unix.Poll([]unix.PollFd{{Fd: int32(s.server), Events: unix.POLLIN}}, 0); err == nil && n > 0 {
				return true
			}
			continue
		}
		if errors.Is(unix.Kill(s.pid, 0), unix.ESRCH) {
			return true
		}
	}
	return false
}

// abortStandby reports why this standby parent will not take over, and kills its server. The old processes keep the
// mount.
func (p *parent) abortStandby(why error) {
	if why == nil {
		why = errors.New("it was ended")
	}
	_ = p.standby.predecessor.write(message{Kind: kindFailed, Error: why.Error()})
	if p.server != nil {
		_ = p.server.proc.Kill()
	}
}

// An upgrade is the old parent's state while it hands the mount over to another executable.
type upgrade struct {
	request      *controlRequest
	pipe         *pipe // to the new parent
	proc         *os.Process
	timeout      *time.Timer
	serverKilled bool // the old server has been killed, and this parent must not restart it
	handedOver   bool // the new parent has been told to take over
}

// beginUpgrade starts an upgrade to the executable that is attached to the request.
func (p *parent) beginUpgrade(a *controlRequest) error {
	switch {
	case p.upgrade != nil:
		return errors.New("another upgrade is in progress")
	case p.client != nil || p.standby != nil || p.server == nil:
		return errors.New("the mount is still starting: try again")
	case len(a.files) != 1:
		return errors.New("the upgrade request includes no executable")
	}
	exe, err := pathOf(a.files[0])
	if err != nil {
		return err
	}
	u := &upgrade{request: a}
	u.pipe, u.proc, err = startParent(exe, p.start.Dir, os.Stderr, p.fds, message{Kind: kindAdopt, Standby: true, PID: p.server.proc.Pid})
	if err != nil {
		return err
	}
	p.upgrade = u
	u.timeout = time.AfterFunc(upgradeWait, func() { _ = u.proc.Kill() })
	go func() {
		for {
			m, files, err := u.pipe.read()
			closeAll(files)
			if err != nil {
				m = message{}
			}
			p.events <- event{successor: &m, up: u}
			if err != nil {
				return
			}
		}
	}()
	return nil
}

// errHandedOver makes the parent exit without unmounting, because another parent has taken over.
var errHandedOver = errors.New("handed over")

func (p *parent) handleSuccessor(u *upgrade, m message) error {
	if u != p.upgrade {
		return nil
	}
	switch {
	case m.Kind == kindBuilt && !u.serverKilled:
		// Killing the old server is safe: as after a crash, its unanswered requests stay in the slots.
		u.timeout.Stop()
		u.serverKilled = true
		if p.server == nil {
			return p.handOver()
		}
		if err := p.server.proc.Kill(); err != nil && !errors.Is(err, os.ErrProcessDone) {
			u.serverKilled = false
			return p.abortUpgrade(u, err)
		}
	case m.Kind == kindServing && u.handedOver:
		u.request.reply(message{Kind: kindReady, PID: m.PID})
		return errHandedOver
	case m.Kind == kindFailed && !u.serverKilled:
		return p.abortUpgrade(u, errors.New(m.Error))
	case m.Kind == "" && !u.serverKilled:
		return p.abortUpgrade(u, errors.New("the new executable exited; check that it is a muster version that supports upgrades"))
	case m.Kind == "":
		// The new parent died during the handover. If it had already activated its server, that server starts another parent.
		time.Sleep(time.Second)
		if fds := processesOf(p.start.Dir, roleServer, uint32(os.Geteuid())); len(fds) > 0 {
			closeFDs(fds)
			u.request.reply(message{Kind: kindReady})
			return errHandedOver
		}
		u.serverKilled = false
		err := p.abortUpgrade(u, errors.New("the new program's parent died"))
		if p.server == nil {
			err = errors.Join(err, p.restartServer(false))
		}
		return err
	}
	return nil
}

// abortUpgrade kills the new parent and reports the reason to the client that requested the upgrade.
func (p *parent) abortUpgrade(u *upgrade, why error) error {
	p.log.Warn("not upgraded", "error", why)
	u.timeout.Stop()
	_ = u.proc.Kill()
	u.pipe.Close()
	u.request.reply(message{Kind: kindRefused, Error: why.Error()})
	p.upgrade = nil
	return nil
}

// handOver tells the new parent to take over. The old server must have exited.
func (p *parent) handOver() error {
	u := p.upgrade
	u.handedOver = true
	if p.control != nil {
		p.control.Close() // clients must reach the new parent from now on
	}
	if err := u.pipe.write(message{Kind: kindServe}); err != nil {
		p.log.Warn("the new parent is gone", "error", err) // the goroutine that reads u.pipe reports this too
	}
	return nil
}
