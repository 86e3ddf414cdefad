package runtime

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"slices"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// terminationGrace is how long the command's children may outlive a command that was asked to terminate. A wrapper script
	// exits at once, while its program may still have to write a checkpoint. It is Slurm's default KillWait.
	terminationGrace = 30 * time.Second
	// sameRequest is how long after a signal its copies may still arrive.
	sameRequest = time.Second
)

// checkpointSignals are those with which schedulers and users announce the end of a job.
var checkpointSignals = []os.Signal{unix.SIGTERM, unix.SIGHUP, unix.SIGUSR1, unix.SIGUSR2}

// A commandGroup is the command's process group, as the stage sees it. It delivers the signals that the front forwards. Each process
// should get a request to terminate once, because a second signal can interrupt the handler of the first.
//
// Without a terminal, the stage leads the group. In a PID namespace its ID is then 1, and kill(-1) and wait4(-1) apply to the whole container.
type commandGroup struct {
	id, command int

	mu        sync.Mutex
	toStage   map[os.Signal]time.Time // when each signal last reached the stage, and so every process of the job
	watched   unix.Signal             // the result of groupWatcher.stop
	requested unix.Signal             // SIGTERM once the front has forwarded it
	delaying  bool                    // deliverTermination is due
	exited    bool                    // the command's PID may have been reused
}

// newCommandGroup ignores the stage's own signals if it is inCallersGroup, where "kill %1" reaches it but not the command.
func newCommandGroup(command int, inCallersGroup bool) *commandGroup {
	g := &commandGroup{command: command, toStage: map[os.Signal]time.Time{}}
	g.id, _ = unix.Getpgid(command) // -1 if it has exited already
	if inCallersGroup {
		return g
	}
	signals := make(chan os.Signal, len(checkpointSignals)+1)
	signal.Notify(signals, checkpointSignals...)
	signal.Notify(signals, unix.SIGCONT)
	go func() { // ends with the stage
		for sig := range signals {
			g.mu.Lock()
			g.toStage[sig] = time.Now()
			g.mu.Unlock()
		}
	}()
	return g
}

// forward passes on a signal that the front has got. SIGTERM waits for its copies: timeout(1) signals both the front and its group,
// and a scheduler signals each process.
func (g *commandGroup) forward(sig unix.Signal) {
	g.mu.Lock()
	defer g.mu.Unlock()
	switch {
	case g.exited:
	case sig != unix.SIGTERM:
		_ = unix.Kill(g.command, sig)
	case !g.delaying:
		g.requested, g.delaying = sig, true
		time.AfterFunc(settleDelay, g.deliverTermination)
	}
}

func (g *commandGroup) deliverTermination() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.delaying = false
	// Slurm and systemd send SIGCONT too. That tells them from "pkill -f muster", which reaches the stage but not the command.
	hasGotIt := time.Since(g.toStage[unix.SIGTERM]) < sameRequest && time.Since(g.toStage[unix.SIGCONT]) < sameRequest
	if !hasGotIt && !g.exited {
		delete(g.toStage, unix.SIGTERM)
		_ = unix.Kill(g.command, unix.SIGTERM)
	}
}

// noteWatched records the result of groupWatcher.stop.
func (g *commandGroup) noteWatched(sig unix.Signal) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.watched = sig
}

// finish is called when the command has exited. If it was asked to terminate, the rest of the group gets time to do so too.
func (g *commandGroup) finish(killedBy unix.Signal) {
	g.mu.Lock()
	g.exited = true
	sig := cmp.Or(g.requested, g.watched)
	if !g.toStage[unix.SIGTERM].IsZero() { // the front's copy may still be on its way
		sig = unix.SIGTERM
	}
	g.mu.Unlock()
	if slices.Contains(checkpointSignals, os.Signal(killedBy)) {
		sig = killedBy
		time.Sleep(settleDelay) // a scheduler signals the processes in turn
	}
	if sig == 0 || g.id <= 0 {
		return
	}
	if !g.allHaveGot(sig) {
		_ = unix.Kill(-g.id, sig)
	}
	g.awaitExit()
}

func (g *commandGroup) allHaveGot(sig unix.Signal) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.watched == sig || !g.toStage[sig].IsZero()
}

// awaitExit reaps the group's processes, which the stage has inherited from the command.
func (g *commandGroup) awaitExit() {
	for deadline := time.Now().Add(terminationGrace); time.Now().Before(deadline); {
		pid, err := unix.Wait4(-g.id, nil, unix.WNOHANG, nil)
		if errors.Is(err, unix.ECHILD) {
			return
		}
		if pid <= 0 {
			time.Sleep(5 * time.Millisecond)
		}
	}
	fmt.Fprintf(os.Stderr, "muster: killing the processes that still run %s after the command has exited\n", terminationGrace)
}
