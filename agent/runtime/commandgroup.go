package runtime

import (
	"errors"
	"os"
	"os/signal"
	"strconv"
	"time"

	"golang.org/x/sys/unix"
)

// terminationGrace is how long the command's children may outlive a command that SIGTERM or SIGHUP has killed. A wrapper script
// dies at once, while its program may still have to write a checkpoint.
const terminationGrace = 10 * time.Second

// A commandGroup is the command's process group, as the stage sees it. The front forwards a request to terminate only to the command's
// own process. A commandGroup gives it to the others.
type commandGroup struct {
	id, command int
	signals     chan os.Signal
	done        chan struct{}      // closed when signals has been drained
	received    map[os.Signal]bool // by the stage, and so by the group; valid once done is closed
}

// followGroup starts to note the signals that reach the stage. These were sent to the whole job: by a scheduler to each process,
// or, if the stage is inCallersGroup, by "kill %1" or timeout(1) to that group. The caller must call finish or exit.
func followGroup(command int, inCallersGroup bool) *commandGroup {
	g := &commandGroup{command: command, signals: make(chan os.Signal, 2), done: make(chan struct{}), received: map[os.Signal]bool{}}
	g.id, _ = unix.Getpgid(command) // -1 if it has exited already
	signal.Notify(g.signals, unix.SIGTERM, unix.SIGHUP)
	go func() {
		defer close(g.done)
		for sig := range g.signals {
			g.received[sig] = true
			if inCallersGroup && sig == unix.SIGTERM { // the front passes a hangup on
				g.signalOthers(unix.SIGTERM)
			}
		}
	}()
	return g
}

// signalOthers signals the group's processes, except the command's own.
func (g *commandGroup) signalOthers(sig unix.Signal) {
	entries, _ := os.ReadDir("/proc")
	for _, e := range entries {
		pid, err := strconv.Atoi(e.Name())
		if err != nil || pid == g.command {
			continue
		}
		group, err := unix.Getpgid(pid)
		if err == nil && group == g.id {
			_ = unix.Kill(pid, sig)
		}
	}
}

// finish lets the group's other processes handle the signal that has killed the command, if that was a request to terminate.
func (g *commandGroup) finish(killedBy unix.Signal) {
	signal.Stop(g.signals)
	close(g.signals)
	<-g.done
	isTermination := killedBy == unix.SIGTERM || killedBy == unix.SIGHUP
	if !isTermination || g.id <= 0 {
		return
	}
	if !g.received[killedBy] { // a second signal could interrupt a handler
		_ = unix.Kill(-g.id, killedBy)
	}
	for deadline := time.Now().Add(terminationGrace); time.Now().Before(deadline); {
		pid, err := unix.Wait4(-g.id, nil, unix.WNOHANG, nil) // the stage has inherited the command's children
		if errors.Is(err, unix.ECHILD) {
			return
		}
		if pid <= 0 {
			time.Sleep(5 * time.Millisecond)
		}
	}
}
