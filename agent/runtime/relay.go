package runtime

import (
	"os"
	"os/signal"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// relayDelay is how long a sender may take to signal the stage after the front. A scheduler signals a job's processes in turn.
	relayDelay = 50 * time.Millisecond
	// sameRequest is how long after the stage's copy of a signal the front's may arrive.
	sameRequest = time.Second
)

// A relay passes the front's signals on to the command. A signal for the caller's process group or for a whole job reaches the
// command without help, and a second one could interrupt its handler. The stage is in that group too, so the relay drops the
// signals that the stage has got itself.
type relay struct {
	mu         sync.Mutex
	command    int // 0 before the command has started, and after it has exited
	ownSession bool
	received   map[os.Signal]time.Time // when each signal last reached the stage
}

// watch records the stage's own signals until the stage exits.
func (r *relay) watch() {
	r.received = map[os.Signal]time.Time{}
	signals := make(chan os.Signal, 16)
	Notify(signals)
	signal.Notify(signals, unix.SIGTERM, unix.SIGINT, unix.SIGHUP)
	go func() {
		for sig := range signals {
			r.mu.Lock()
			r.received[sig] = time.Now()
			r.mu.Unlock()
		}
	}()
}

func (r *relay) setCommand(pid int, ownSession bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.command, r.ownSession = pid, ownSession
}

// forward handles a signal that the front has got.
func (r *relay) forward(sig unix.Signal) {
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case r.command == 0:
	case r.ownSession: // no signal of the caller's terminal reaches the command's group
		_ = unix.Kill(-r.command, sig)
	default:
		time.AfterFunc(relayDelay, func() { r.deliver(sig) })
	}
}

func (r *relay) deliver(sig unix.Signal) {
	r.mu.Lock()
	defer r.mu.Unlock()
	group, _ := unix.Getpgid(r.command) // timeout(1) and interactive shells leave the caller's
	hasGotIt := group == unix.Getpgrp() && time.Since(r.received[sig]) < sameRequest
	if r.command != 0 && !hasGotIt {
		_ = unix.Kill(r.command, sig)
	}
}
