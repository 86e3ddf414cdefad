package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/kubernetes/api"
	"github.com/muster-hpc/muster/cmd/muster/internal/kubernetes/host"
)

const (
	// eventDelay is how long a state must last to become an event.
	eventDelay = 2 * time.Second
	// eventRenewal repeats a warning before the API server deletes it, by default after an hour.
	eventRenewal = 30 * time.Minute
)

// A notice is a state of the node as a Kubernetes event describes it.
type notice struct{ kind, reason, message string }

var ready = notice{"Normal", "Ready", "containerd uses muster"}

func noticeOf(limitation string, problem error) notice {
	switch {
	case errors.Is(problem, host.ErrFellBack):
		return notice{"Warning", "FellBack", problem.Error()}
	case problem != nil:
		return notice{"Warning", "NotReady", problem.Error()}
	case limitation != "":
		return notice{"Warning", "MirrorOnly", limitation}
	}
	return ready
}

// notice describes the node now. A new pod on a node that has fallen back has problems of its own, with the installation.
func (p *Pod) notice() notice {
	limitation, problem := p.readiness.get()
	if problem != nil && !errors.Is(problem, host.ErrFellBack) && p.Host.HasFallenBack() {
		problem = fmt.Errorf("%w: %w", host.ErrFellBack, problem)
	}
	return noticeOf(limitation, problem)
}

// postEvents reports the node's problems, and their end, as events of the pod until ctx ends. Kubelet's own event for a
// failed probe does not say why.
func (p *Pod) postEvents(ctx context.Context) {
	posted, previous := ready, ready
	var renew time.Time
	for sleep(ctx, eventDelay) {
		now := p.notice()
		lasting := now == previous
		previous = now
		if !lasting || now == posted && (now == ready || time.Now().Before(renew)) {
			continue
		}
		if err := p.post(ctx, now, time.Now()); err != nil {
			slog.Warn("cannot create an event", "cause", err)
			sleep(ctx, time.Minute)
			continue
		}
		posted, renew = now, time.Now().Add(eventRenewal)
	}
}

// post creates an event. Its name depends only on the node and the time, so that a later pod does not repeat it.
func (p *Pod) post(ctx context.Context, n notice, at time.Time) error {
	stamp := at.UTC().Truncate(time.Second)
	e := api.Event{
		Type: n.kind, Reason: n.reason, Message: "node " + p.Node + ": " + n.message, Count: 1, FirstTimestamp: stamp, LastTimestamp: stamp,
		InvolvedObject: api.Reference{APIVersion: "v1", Kind: "Pod", Namespace: p.API.Namespace, Name: p.Name, UID: p.Installation.Pod},
	}
	e.Metadata.Name = fmt.Sprintf("muster-%.16s.%x", store.Key(p.Node), at.UnixNano())
	e.Source.Component, e.Source.Host = "muster", p.Node
	err := p.API.Create(ctx, p.API.Path("events"), e, new(struct{}))
	if errors.Is(err, api.ErrConflict) {
		return nil
	}
	return err
}
