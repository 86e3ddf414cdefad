package runtime

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"strconv"

	"golang.org/x/sys/unix"
	"golang.org/x/term"
)

// A controllingTerminal is /dev/tty.
type controllingTerminal struct{ *os.File }

// foreground returns the foreground process group, or 0 after a hangup.
func (t controllingTerminal) foreground() int {
	group, _ := unix.IoctlGetUint32(int(t.Fd()), unix.TIOCGPGRP)
	return int(group)
}

// device returns the number of the terminal that /dev/tty stands for.
func (t controllingTerminal) device() uint64 {
	number, _ := unix.IoctlGetUint32(int(t.Fd()), unix.TIOCGDEV)
	return uint64(number)
}

// setForeground also works from the background. It does nothing if the group or the terminal is gone.
func (t controllingTerminal) setForeground(group int) {
	withBlocked(unix.SIGTTOU, func() { _ = unix.IoctlSetPointerInt(int(t.Fd()), unix.TIOCSPGRP, group) })
}

// A terminalOwner says whose process group is in the foreground.
type terminalOwner int

const (
	otherJob         terminalOwner = iota // or the shell: this job is in the background
	frontGroup                            // the front, with the rest of its pipeline or script
	thisContainer                         // the command, or a job that it has started
	siblingContainer                      // another container of the same pipeline or script
	noOwner                               // the group has exited, and whoever started it has yet to take the terminal back
)

func (o terminalOwner) isRestOfJob() bool { return o == frontGroup || o == siblingContainer }

// ownerOf classifies a process group by the ancestors of one of its processes. stage is the caller's own.
func ownerOf(group, stage int) terminalOwner {
	own := unix.Getpgrp()
	if group == own {
		return frontGroup
	}
	pid := group
	if group > 0 && hasExited(group) {
		pid = findProcess(func(_ int, s processStat) bool { return s.group == group })
		if pid == 0 {
			return noOwner
		}
	}
	for pid > 1 {
		parent := statOf(pid).parent
		switch {
		case pid == stage, parent == stage: // a groupWatcher looks like a stage
			return thisContainer
		case statOf(parent).group == own && isStage(pid):
			return siblingContainer
		}
		if parent == 0 && errors.Is(unix.Kill(-group, 0), unix.ESRCH) { // it has exited meanwhile
			return noOwner
		}
		pid = parent
	}
	return otherJob
}

func isStage(pid int) bool {
	args, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid))
	return bytes.HasPrefix(args, []byte(insideName+"\x00"))
}

// isSoleTerminalUser guesses whether the other processes in the caller's group can do without the terminal: there are none,
// or they are a script that waits for an interactive command.
func isSoleTerminalUser() bool {
	if unix.Getpgrp() == os.Getpid() {
		return !isAnonymousPipe(unix.Stdout) && !isAnonymousPipe(unix.Stderr)
	}
	return isAwaitedByScript() && term.IsTerminal(unix.Stdin) && term.IsTerminal(unix.Stdout)
}

// isAwaitedByScript reports whether the caller's parent, and each further ancestor in its process group, only waits for the caller.
func isAwaitedByScript() bool {
	for child, pid := os.Getpid(), os.Getppid(); onlyWaitsFor(child, pid); {
		child, pid = pid, statOf(pid).parent
		if pid == 0 || statOf(pid).group != unix.Getpgrp() {
			return true
		}
	}
	return false
}

// onlyWaitsFor reports whether parent is waiting for a child, and has neither another child nor another thread.
func onlyWaitsFor(child, parent int) bool {
	sleepsIn, _ := os.ReadFile(fmt.Sprintf("/proc/%d/wchan", parent))
	threads, _ := os.ReadDir(fmt.Sprintf("/proc/%d/task", parent))
	isSibling := func(pid int, s processStat) bool { return s.parent == parent && pid != child && !s.zombie }
	return string(sleepsIn) == "do_wait" && len(threads) == 1 && findProcess(isSibling) == 0
}

// isShellJob reports whether a shell with job control has started this process as the first of a job.
func isShellJob() bool { return unix.Getpgrp() == os.Getpid() && !isOrphaned() }

// isOrphaned reports whether the caller's process group has no parent in its session, as under "ssh -t" and "srun --pty".
func isOrphaned() bool {
	self := statOf(os.Getpid())
	ancestor := self
	for ancestor.group == self.group && ancestor.parent != 0 {
		ancestor = statOf(ancestor.parent)
	}
	return ancestor.session != self.session
}

// isGroupStopped reports whether all processes of a group are stopped.
func isGroupStopped(group int) bool {
	return findProcess(func(_ int, s processStat) bool { return s.group == group && !s.stopped && !s.zombie }) == 0
}

// findProcess returns the ID of a process that matches, or 0.
func findProcess(matches func(pid int, s processStat) bool) int {
	entries, _ := os.ReadDir("/proc")
	for _, e := range entries {
		pid, err := strconv.Atoi(e.Name())
		if err == nil && matches(pid, statOf(pid)) {
			return pid
		}
	}
	return 0
}

func hasExited(pid int) bool { return statOf(pid) == processStat{} }

// A processStat is part of /proc/PID/stat.
type processStat struct {
	stopped, zombie        bool
	parent, group, session int
}

// statOf returns the zero value if there is no such process.
func statOf(pid int) (s processStat) {
	text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	afterName := text[bytes.LastIndexByte(text, ')')+1:]
	var state string
	_, _ = fmt.Sscan(string(afterName), &state, &s.parent, &s.group, &s.session)
	s.stopped, s.zombie = state == "T", state == "Z"
	return s
}
