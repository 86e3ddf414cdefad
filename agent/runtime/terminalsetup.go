package runtime

import (
	"os"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
	"golang.org/x/term"
)

// setUpTerminal decides whether p gets the caller's terminal, its own or none, and prepares the stage for that.
func (s *stage) setUpTerminal(p *process) error {
	// Another user could read from a shared terminal, or type into it. runc and crun always start a new session.
	mayShare := p.UID == s.uid && s.o.Runtime != "runc" && s.o.Runtime != "crun"
	switch {
	case s.o.Terminal:
	case mayShare || !s.o.Interactive:
		s.callerStreams = []*os.File{os.Stdin, os.Stdout, os.Stderr}
	default:
		s.o.Terminal = true
		if !term.IsTerminal(unix.Stderr) {
			s.callerStreams = []*os.File{nil, nil, os.Stderr}
		}
	}
	p.OwnTerminal, p.JobControl = s.o.Terminal, s.o.JobControl
	mayShare = mayShare && !p.OwnTerminal
	if mayShare {
		s.nameTerminal()
	}
	if !p.JobControl {
		return nil // the stage has been in a session of its own from the start
	}
	p.SharesTerminal = mayShare
	switch {
	case !p.SharesTerminal:
		_, err := unix.Setsid()
		return os.NewSyscallError("setsid", err)
	case s.role == rank: // it has to survive a SIGKILL for the front's group, to kill its descendants
		return os.NewSyscallError("setpgid", unix.Setpgid(0, 0))
	}
	return nil
}

// leaveSession orphans the process group of the command, which stays in the caller's session.
func (s *stage) leaveSession(group int) {
	if s.role == rank {
		_ = unix.Setpgid(0, group) // the leader of a group cannot start a session
	}
	_, _ = unix.Setsid() // fails if it has done so before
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
