package node

import (
	"context"
	"log/slog"
	"time"

	"github.com/muster-hpc/muster/agent/control"
)

// eventLifetime is how long the API server keeps an event by default.
const eventLifetime = time.Hour

// postWithdrawals creates an event for each image that the agent removes from containerd, until ctx ends. It includes
// recent ones, since after a reboot the agent starts before the pod.
func (p *Pod) postWithdrawals(ctx context.Context) {
	posted := time.Now().Add(-eventLifetime)
	for sleep(ctx, eventDelay) {
		ask, cancel := context.WithTimeout(ctx, checkTimeout)
		status, _ := p.Agent.Status(ask, control.StatusRequest{}) // readiness reports an agent that is down
		cancel()
		for _, w := range status.Withdrawn {
			if !w.Time.After(posted) {
				continue
			}
			message := "removed image " + w.Image + ", so that kubelet pulls it again: " + w.Reason
			if err := p.post(ctx, notice{"Warning", "ImageWithdrawn", message}, w.Time); err != nil {
				slog.Warn("cannot create an event", "cause", err)
				sleep(ctx, time.Minute)
				break
			}
			posted = w.Time
		}
	}
}
