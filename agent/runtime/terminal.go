package runtime

import (
	"errors"
	"io"
	"os"
	"strconv"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"
	"golang.org/x/term"
)

// A terminal joins the master of the command's terminal to the caller's: raw, both ways, same size.
type terminal struct {
	master *os.File
	in     *os.File
	saved  atomic.Pointer[term.State] // the modes of in; nil unless attached
	drain  chan struct{}              // closed when the command's side has nothing more to say
}

const (
	// drainWait bounds how long output is read after the command has ended, if its children keep the terminal open.
	drainWait = 2 * time.Second
	// pollInterval is how often the front checks whether it has the terminal. A shell's "fg" sends no signal to a running job.
	pollInterval = 250 * time.Millisecond
)

// foregroundOf returns the foreground process group of a controlling terminal, or else 0.
func foregroundOf(tty *os.File) int {
	group, _ := unix.IoctlGetUint32(int(tty.Fd()), unix.TIOCGPGRP)
	return int(group)
}

// reclaimForeground takes a terminal back from a process group that has exited. A shell in a PID namespace cannot return the terminal,
// because the caller's group has no number there.
func reclaimForeground(tty *os.File) {
	if group := foregroundOf(tty); group > 0 && errors.Is(unix.Kill(-group, 0), unix.ESRCH) {
		withBlocked(unix.SIGTTOU, func() { _ = unix.IoctlSetPointerInt(int(tty.Fd()), unix.TIOCSPGRP, unix.Getpgrp()) })
	}
}

// joinTerminal starts copying output. Input needs attach.
func joinTerminal(master, in, out *os.File) *terminal {
	t := &terminal{master: master, in: in, drain: make(chan struct{})}
	go func() {
		defer close(t.drain)
		_, _ = io.Copy(out, master) // ends with EIO when the last user of the other side is gone
	}()
	return t
}

// inBackground reports whether attach would stop this process.
func (t *terminal) inBackground() bool {
	group := foregroundOf(t.in)
	return group != 0 && group != unix.Getpgrp()
}

// attach makes the caller's terminal raw, and copies its input until detach. It does nothing in the background, or for nil.
func (t *terminal) attach() {
	if t == nil || t.saved.Load() != nil || t.inBackground() {
		return
	}
	saved, err := term.MakeRaw(int(t.in.Fd()))
	if err != nil { // after a hangup
		return
	}
	t.saved.Store(saved)
	t.resize()
	go t.copyInput(saved)
}

// copyInput reads only when there is input, because a read cannot be cancelled, and would stop a job in the background.
func (t *terminal) copyInput(attachment *term.State) {
	buf := make([]byte, 4096)
	for {
		ready, _ := unix.Poll([]unix.PollFd{{Fd: int32(t.in.Fd()), Events: unix.POLLIN}}, int(pollInterval.Milliseconds()))
		if t.saved.Load() != attachment {
			return
		}
		if ready <= 0 {
			continue
		}
		n, err := t.in.Read(buf)
		if err != nil {
			return
		}
		_, _ = t.master.Write(buf[:n]) // fails once the command has exited
	}
}

// detach restores the caller's terminal. It accepts nil.
func (t *terminal) detach() {
	if t == nil {
		return
	}
	saved := t.saved.Swap(nil)
	if saved != nil && !t.inBackground() { // otherwise the shell has already set its own modes
		_ = term.Restore(int(t.in.Fd()), saved)
	}
}

// resize gives the command's terminal the size of the caller's.
func (t *terminal) resize() { copySize(t.master, t.in) }

func copySize(to, from *os.File) {
	if ws, err := unix.IoctlGetWinsize(int(from.Fd()), unix.TIOCGWINSZ); err == nil {
		_ = unix.IoctlSetWinsize(int(to.Fd()), unix.TIOCSWINSZ, ws)
	}
}

// Close waits for the last output and gives the caller's terminal back as it was.
func (t *terminal) Close() {
	select {
	case <-t.drain:
	case <-time.After(drainWait):
	}
	t.detach()
	_ = t.master.Close()
}

// openTerminal makes a terminal in the devpts file system below root and returns its two ends.
func openTerminal(root string) (master, slave *os.File, err error) {
	m, err := os.OpenFile(root+"/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		return nil, nil, err
	}
	copySize(m, os.Stdin) // now, because the command may ask before the session joins the two
	if err := unix.IoctlSetPointerInt(int(m.Fd()), unix.TIOCSPTLCK, 0); err != nil {
		_ = m.Close()
		return nil, nil, os.NewSyscallError("unlockpt", err)
	}
	n, err := unix.IoctlGetInt(int(m.Fd()), unix.TIOCGPTN)
	if err == nil {
		slave, err = os.OpenFile(root+"/dev/pts/"+strconv.Itoa(n), os.O_RDWR|unix.O_NOCTTY, 0)
	}
	if err != nil {
		_ = m.Close()
		return nil, nil, err
	}
	return m, slave, nil
}
