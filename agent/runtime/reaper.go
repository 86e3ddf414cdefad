package runtime

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"strconv"
	"time"

	"golang.org/x/sys/unix"
)

// exit ends the stage and all its descendants. In a PID namespace the kernel does that. Otherwise the stage is a subreaper: it
// inherits the children of every process that it kills.
func (s *stage) exit(code int) {
	if s.role.runsCommand() && !s.o.PrivatePIDs {
		for deadline := time.Now().Add(closeWait); reapChildren() && time.Now().Before(deadline); {
			killChildren()
			time.Sleep(time.Millisecond)
		}
	}
	err := s.streams.revoke()
	if err != nil {
		fmt.Fprintln(os.Stderr, "muster:", err)
	}
	s.software.release()
	os.Exit(code)
}

// reapChildren reaps the children that have exited and reports whether any remain.
func reapChildren() bool {
	for {
		if pid, err := unix.Wait4(-1, nil, unix.WNOHANG|unix.WALL, nil); pid <= 0 {
			return !errors.Is(err, unix.ECHILD)
		}
	}
}

func killChildren() {
	ours := []byte("\nPPid:\t" + strconv.Itoa(os.Getpid()) + "\n")
	entries, _ := os.ReadDir("/proc")
	for _, e := range entries {
		pid, err := strconv.Atoi(e.Name())
		if err != nil {
			continue
		}
		if status, _ := os.ReadFile("/proc/" + e.Name() + "/status"); bytes.Contains(status, ours) {
			_ = unix.Kill(pid, unix.SIGKILL)
		}
	}
}

// reap waits for children, its own and orphans, until the command has ended. If the command is in a session of its own, the front
// learns when it stops.
func (s *stage) reap(command int, p process) (exited, error) {
	for {
		var ws unix.WaitStatus
		got, err := unix.Wait4(-1, &ws, unix.WUNTRACED, nil)
		switch {
		case errors.Is(err, unix.EINTR):
		case err != nil:
			return exited{}, os.NewSyscallError("wait", err)
		case got != command:
		case ws.Stopped() && p.OwnSession:
			_ = s.wire.send(message{Stopped: true})
		case ws.Signaled():
			return exited{128 + int(ws.Signal()), int(ws.Signal())}, nil
		case ws.Exited():
			return exited{Code: ws.ExitStatus()}, nil
		}
	}
}

// awaitOrphans waits for the processes that the command has left.
func awaitOrphans() {
	for {
		if _, err := unix.Wait4(-1, nil, unix.WALL, nil); errors.Is(err, unix.ECHILD) {
			return
		}
	}
}
