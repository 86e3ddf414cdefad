package client

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/control"
)

const (
	// reportTimeout is short, because the start or the end of a mount waits for a report.
	reportTimeout = time.Second
	// resendFor is how long after its last wait a mount keeps trying to report it.
	resendFor = 10 * time.Minute
)

// reportWait reports false if the agent is down or has not answered in time. After other errors, such as that of an earlier release
// without the method, sending the request again would not help.
func reportWait(agent *control.Client, q control.ReadWaitRequest) (isDelivered bool) {
	ctx, cancel := context.WithTimeout(context.Background(), reportTimeout)
	defer cancel()
	err := agent.ReadWait(ctx, q)
	return !errors.Is(err, context.DeadlineExceeded) && !isAgentGone(err)
}

// A waitReporter keeps a mount's read waits until the agent has them. Reads wait longest while the agent is paused or restarting.
type waitReporter struct {
	send func(added time.Duration) (isDelivered bool)

	mu       sync.Mutex
	pending  time.Duration
	lastWait time.Time
	resend   *time.Timer
}

func (w *waitReporter) add(added time.Duration) {
	w.mu.Lock()
	w.pending, w.lastWait = w.pending+added, time.Now()
	if w.resend != nil {
		w.resend.Stop()
	}
	w.mu.Unlock()
	w.flush()
}

func (w *waitReporter) flush() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.pending == 0 {
		return
	}
	isDelivered := w.send(w.pending)
	switch {
	case isDelivered:
		w.pending = 0
	case time.Since(w.lastWait) < resendFor:
		w.resend = time.AfterFunc(reportTimeout, w.flush)
	}
}
