package runtime

import (
	"os"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
	"golang.org/x/term"
)

// setUpTerminal decides whether p gets the caller's terminal, a second one or none. It returns p's standard streams, and the master of
// a second terminal.
func (s *stage) setUpTerminal(p *process) (streams []*os.File, master *os.File, err error) {
	streams = []*os.File{os.Stdin, os.Stdout, os.Stderr}
	isOtherUser := p.UID != s.uid // who could read from a shared terminal, or type into it
	needsSecond := isOtherUser && s.o.Interactive
	p.OwnTerminal = s.o.Terminal || needsSecond
	mayShare := !isOtherUser && !p.OwnTerminal
	mustLeave := s.hasTTY && !mayShare
	p.SharesTerminal, p.OwnSession = s.hasTTY && mayShare, mustLeave || p.OwnTerminal
	if mayShare {
		s.nameTerminal()
	}
	if !p.OwnSession {
		return streams, nil, nil
	}
	// The stage leads the session, so that the command's exit sends no hangup to its children.
	if _, err := unix.Setsid(); err != nil || !p.OwnTerminal {
		return streams, nil, os.NewSyscallError("setsid", err)
	}
	master, slave, err := openTerminal(s.root)
	if err != nil {
		return nil, nil, err
	}
	if !s.user {
		_ = slave.Chown(p.UID, -1) // for opening /dev/stdout; the descriptors work in any case
	}
	streams[unix.Stdin], streams[unix.Stdout] = slave, slave
	if s.o.Terminal || term.IsTerminal(unix.Stderr) {
		streams[unix.Stderr] = slave
	}
	return streams, master, os.NewSyscallError("setting the terminal", unix.IoctlSetInt(int(slave.Fd()), unix.TIOCSCTTY, 0))
}

// lendsTerminal reports whether p is another user's, and has a descriptor of the caller's terminal. Its processes must not outlive the
// command, because they could read what the caller types afterwards.
func (s *stage) lendsTerminal(p process) bool {
	isTerminal := slices.ContainsFunc([]int{unix.Stdin, unix.Stdout, unix.Stderr}, term.IsTerminal)
	return p.UID != s.uid && isTerminal && !s.o.hasTerminal()
}

// nameTerminal mounts the caller's terminal on its own path, where ttyname(3) looks for it. Failing that, glibc also finds it
// as /dev/console. The node's other terminals stay hidden.
func (s *stage) nameTerminal() {
	for fd := range firstExtra {
		if !term.IsTerminal(fd) {
			continue
		}
		link := "/proc/self/fd/" + strconv.Itoa(fd)
		name, _ := os.Readlink(link)
		if !isSameFile(link, name) || isSameFile(link, s.root+name) {
			continue
		}
		if strings.HasPrefix(name, "/dev/pts/") {
			occupyTerminal(s.root, name)
		}
		_ = s.bindPath(name, name, 0) // few programs need the name
		if s.o.Interactive {
			_ = s.bindPath(name, "/dev/console", 0)
		}
	}
}

// occupyTerminal creates name in the container's devpts, as a mount point that lasts until this process exits. The only way
// to create a file there is to allocate terminals until one has that number.
func occupyTerminal(root, name string) {
	for {
		master, err := unix.Open(root+"/dev/pts/ptmx", unix.O_RDWR|unix.O_NOCTTY|unix.O_CLOEXEC, 0)
		if err != nil { // at the latest at kernel.pty.max
			return
		}
		_, err = os.Lstat(root + name)
		if err == nil {
			return
		}
		defer unix.Close(master)
	}
}

func isSameFile(a, b string) bool {
	first, _ := os.Stat(a)
	second, _ := os.Stat(b)
	return os.SameFile(first, second)
}
