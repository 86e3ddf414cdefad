package runtime

import (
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
type commandGroup struct {
	id, command int
	// At a terminal, the stage may be in the front's group, so its own signals say nothing about the command's.
	atTerminal bool

	mu        sync.Mutex
	toStage   map[os.Signal]time.Time // when each signal last reached the stage
	forwarded map[os.Signal]time.Time // when the front last forwarded it
	watched   unix.Signal             // the result of groupWatcher.stop
	exited    bool                    // the command's PID may have been reused
}

// Arguments of kill(2) and wait4(2).
const everyProcess, ownGroup = -1, 0

func newCommandGroup(command int, atTerminal bool) *commandGroup {
	g := &commandGroup{
		command: command, atTerminal: atTerminal, toStage: map[os.Signal]time.Time{}, forwarded: map[os.Signal]time.Time{},
	}
	g.id, _ = unix.Getpgid(command) // -1 if it has exited already
	if atTerminal {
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

// forward passes on a signal that the front has got.
func (g *commandGroup) forward(sig unix.Signal) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if sig == unix.SIGTERM && time.Since(g.forwarded[sig]) < settleDelay { // timeout(1) signals both the front and its group
		return
	}
	g.forwarded[sig] = time.Now()
	switch {
	case g.exited:
	case sig == unix.SIGTERM && !g.atTerminal: // a scheduler signals the processes in turn
		time.AfterFunc(settleDelay, g.deliverTermination)
	default:
		_ = unix.Kill(g.command, sig)
	}
}

func (g *commandGroup) deliverTermination() {
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.exited && !g.isSchedulerTerminating() {
		delete(g.toStage, unix.SIGTERM)
		_ = unix.Kill(g.command, unix.SIGTERM)
	}
}

// isSchedulerTerminating reports whether every process has just got SIGTERM. Slurm and systemd send SIGCONT too. That tells them
// from "pkill -f muster", which reaches the stage but not the command. The caller holds mu.
func (g *commandGroup) isSchedulerTerminating() bool {
	return time.Since(g.toStage[unix.SIGTERM]) < sameRequest && time.Since(g.toStage[unix.SIGCONT]) < sameRequest
}

// noteWatched records the result of groupWatcher.stop.
func (g *commandGroup) noteWatched(sig unix.Signal) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.watched = sig
}

// finish is called when the command has exited. If it was asked to terminate, its children get time to do so too.
func (g *commandGroup) finish(killedBy unix.Signal) {
	g.mu.Lock()
	g.exited = true
	wasAsked := g.isSchedulerTerminating() || !g.forwarded[unix.SIGTERM].IsZero()
	g.mu.Unlock()
	switch {
	case g.id <= 0:
	case slices.Contains(checkpointSignals, os.Signal(killedBy)):
		time.Sleep(settleDelay) // for the copies of that signal
		awaitChildren(g.signalRest(killedBy))
	case wasAsked:
		awaitChildren(g.signalRest(unix.SIGTERM))
	default:
		awaitFilters()
	}
}

// signalRest sends sig to the command's children unless they have got it. It returns those that have, as an argument of wait4.
func (g *commandGroup) signalRest(sig unix.Signal) (children int) {
	g.mu.Lock()
	defer g.mu.Unlock()
	children = -g.id
	if g.id == os.Getpid() { // the stage survives, because it handles the signal
		children = ownGroup
	}
	reachedStage := !g.toStage[sig].IsZero()
	reachedFront := !g.forwarded[sig].IsZero() || g.isSchedulerTerminating()
	switch {
	case reachedStage && reachedFront:
		return everyProcess
	case reachedStage, g.watched == sig: // "kill 0", or a hangup
		return children
	case os.Getpid() == 1: // every process is the container's
		children = everyProcess
	}
	_ = unix.Kill(children, sig)
	_ = unix.Kill(children, unix.SIGCONT)
	return children
}

// awaitChildren reaps processes that the stage has inherited from the command.
func awaitChildren(children int) {
	for deadline := time.Now().Add(terminationGrace); time.Now().Before(deadline); {
		pid, err := unix.Wait4(children, nil, unix.WNOHANG, nil)
		if errors.Is(err, unix.ECHILD) {
			return
		}
		if pid <= 0 {
			time.Sleep(5 * time.Millisecond)
		}
	}
	warnOfKill(terminationGrace)
}

func warnOfKill(grace time.Duration) {
	fmt.Fprintf(os.Stderr, "muster: killing the processes that still run %s after the command has exited\n", grace)
}
