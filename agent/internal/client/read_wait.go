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
	// maxPending bounds a request. Further waits lengthen its last period, which keeps their sum right.
	maxPending = 64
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
	send func(control.ReadWaitRequest) (isDelivered bool)

	mu       sync.Mutex
	pending  []control.WaitPeriod
	lastWait time.Time
	resend   *time.Timer
}

// report sends the pending waits, and one that has just ended unless that is 0.
func (w *waitReporter) report(added time.Duration) {
	ended := time.Now()
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.resend != nil {
		w.resend.Stop()
	}
	if added > 0 {
		w.lastWait = ended
	}
	switch last := len(w.pending) - 1; {
	case added <= 0:
	case len(w.pending) < maxPending:
		w.pending = append(w.pending, control.WaitPeriod{End: ended, Length: added})
	default:
		w.pending[last] = control.WaitPeriod{End: w.pending[last].End.Add(added), Length: w.pending[last].Length + added}
	}
	if len(w.pending) == 0 {
		return
	}
	isDelivered := w.send(control.ReadWaitRequest{Added: added, Periods: new(w.pending)}) // releases up to 0.3.0 read only Added
	switch {
	case isDelivered:
		w.pending = nil
	case time.Since(w.lastWait) < resendFor:
		w.resend = time.AfterFunc(reportTimeout, func() { w.report(0) })
	}
}
