package host

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"time"

	"github.com/muster-hpc/muster/cmd/muster/internal/admin/containerd"
	"github.com/muster-hpc/muster/peer"
)

const (
	defaultFailOpenAfter = 2 * time.Minute // for records of versions without that setting
	// checkEvery is how many of Watch's intervals pass between two checks of a node on which pods start.
	checkEvery = 10
	// A node on which the agent works, and containerd still cannot use it, stays without muster for retryAfterFallback
	// once it has made minAttempts. Each attempt restarts containerd twice.
	minAttempts        = 3
	retryAfterFallback = time.Hour
)

// A reconciler keeps containerd in the state that one record describes, or else in one in which pods start without muster.
type reconciler struct {
	h          *Host
	in         Installation
	containerd Containerd
	interval   time.Duration

	status  Status
	applied bool      // containerd has been configured, and no check has failed since
	working time.Time // when containers could last start with muster, or when this reconciler began

	failure  error // of the last attempt to configure containerd
	retry    time.Time
	failures int // in a row

	restarted, fellBack time.Time // the last restart of the agent, and the last fallback
}

func (h *Host) newReconciler(in Installation, interval time.Duration) *reconciler {
	status := Status{Record: in.digest(), FellBack: h.HasFallenBack()} // a new pod does not change what containerd uses
	return &reconciler{h: h, in: in, containerd: h.Containerd(in), interval: interval, working: time.Now(), status: status}
}

func (r *reconciler) failOpenAfter() time.Duration {
	return cmp.Or(r.in.FailOpenAfter, defaultFailOpenAfter)
}

func (r *reconciler) overdue() bool { return time.Since(r.working) >= r.failOpenAfter() }

// step checks the node, repairs what it can, and falls back if muster has not worked for too long. It returns the time
// until the next step.
func (r *reconciler) step(ctx context.Context) time.Duration {
	problem := r.converge(ctx)
	if ctx.Err() != nil {
		return 0
	}
	switch {
	case problem == nil, errors.Is(problem, containerd.ErrNoMirror): // containers start without the mirror
		r.working, r.status.FellBack = time.Now(), false
	case errors.Is(problem, ErrStopped):
		r.working = time.Now()
	case r.overdue() && time.Since(r.fellBack) >= r.failOpenAfter()/4: // repeated, since the configuration may change again
		r.report(problem)
		if err := r.fallBack(ctx); err != nil {
			problem = fmt.Errorf("%w; cannot return to containerd's own snapshotter yet: %w", problem, err)
		}
	}
	r.report(problem)
	if problem == nil || r.status.FellBack {
		return checkEvery * r.interval
	}
	return r.interval
}

// converge returns nil once containerd uses muster as the record says.
func (r *reconciler) converge(ctx context.Context) error {
	if r.applied {
		problem := r.containerd.Check(ctx)
		if problem == nil {
			return nil
		}
		r.applied = false
		r.report(problem)
	}
	if err := r.superviseAgent(ctx); err != nil {
		return err
	}
	if err := r.containerd.Started(ctx); err != nil {
		return err
	}
	if time.Now().Before(r.retry) {
		return r.failure
	}
	r.status.Limitation, r.failure = r.containerd.Install(ctx)
	if r.failure == nil {
		r.failure = r.containerd.Check(ctx)
	}
	if r.failure == nil {
		r.applied, r.failures = true, 0
		return nil
	}
	r.status.FellBack, r.fellBack = false, time.Time{} // the attempt may have switched containerd
	r.failures++
	r.retry = time.Now().Add(min(r.interval<<min(r.failures, 10), r.failOpenAfter()/4))
	if r.overdue() && r.failures >= minAttempts && !errors.Is(r.failure, containerd.ErrNoMirror) {
		r.retry = time.Now().Add(retryAfterFallback)
	}
	return r.failure
}

// superviseAgent returns why the agent does not work. systemd restarts one that has exited. This also restarts one that
// is stopped, hangs or has lost its directory.
func (r *reconciler) superviseAgent(ctx context.Context) error {
	problem := r.containerd.CheckAgent(ctx)
	if problem == nil {
		return nil
	}
	if err := r.ensureKeys(); err != nil {
		slog.Warn("cannot create temporary keys", "cause", err)
	}
	if time.Since(r.working) >= r.failOpenAfter()/4 && time.Since(r.restarted) >= r.failOpenAfter() {
		r.restarted = time.Now()
		verb := "start" // which does not interrupt a slow start
		if r.h.systemctl(ctx, "is-active", agentUnit) == nil {
			verb = "restart"
		}
		if err := r.h.systemctl(ctx, verb, "--no-block", agentUnit); err != nil {
			slog.Warn("cannot restart the agent", "cause", err)
		}
	}
	return problem
}

// ensureKeys gives a node without valid keys a CA of its own. The agent then serves containerd, though no peers, until
// the node pod has enrolled again.
func (r *reconciler) ensureKeys() error {
	if _, err := peer.LoadIdentity(r.h.Root + KeysDir); err == nil || r.in.Node == "" {
		return nil
	}
	ca, err := os.MkdirTemp(r.h.Root+stateDir, "ca")
	if err != nil {
		return err
	}
	defer os.RemoveAll(ca)
	if err := peer.Init(ca); err != nil {
		return err
	}
	keys, err := peer.Issue(ca, r.in.Node, nil, 24*time.Hour)
	if err != nil {
		return err
	}
	slog.Warn("this node has no valid keys, and shares nothing until it has enrolled again")
	return keys.Write(r.h.Root + KeysDir)
}

// fallBack returns containerd to its own snapshotter, without the agent's help.
func (r *reconciler) fallBack(ctx context.Context) error {
	r.fellBack = time.Now()
	inUse, err := r.containerd.Undo(ctx, true)
	if err != nil {
		return err
	}
	r.status.FellBack = true
	if inUse > 0 || r.containerd.CheckAgent(ctx) == nil {
		return nil
	}
	// No container has writes in the snapshots, and they may be what the agent fails on.
	return os.RemoveAll(r.h.Root + r.in.snapshots())
}

// report publishes the node's state for its pod, and logs a change.
func (r *reconciler) report(problem error) {
	text := ""
	if problem != nil {
		text = problem.Error()
	}
	if text != r.status.Problem && problem != nil {
		slog.Warn("muster does not work on this node", "cause", text)
	} else if text != r.status.Problem {
		slog.Info("muster works again")
	}
	r.status.Problem = text
	if err := r.h.writeStatus(r.status); err != nil {
		slog.Warn("cannot report this node's state", "cause", err)
	}
}
