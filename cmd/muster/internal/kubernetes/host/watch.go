package host

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"
)

// Watch is the node's service. It keeps containerd working until it has removed muster from the node, or ctx ends.
//
// It starts the removal when the last node pod requested it, having seen the chart go. A pod cannot do so if its node
// was down at the time, or if the DaemonSet no longer selects the node. So it also starts when containerd has had no
// sandbox of a node pod for Installation.UninstallAfter. A stopped sandbox counts: after a reboot, kubelet keeps it until
// the API server says that the pod is gone.
func (h *Host) Watch(ctx context.Context, interval time.Duration) {
	w := watcher{h: h, interval: interval, podSeen: time.Now()}
	for last := ""; ; {
		removed, err := w.step(ctx)
		if removed {
			slog.Info("muster has been removed from this node")
			return
		}
		pause := interval
		if err != nil && ctx.Err() == nil {
			if err.Error() != last {
				h.warn(err)
			}
			last, pause = err.Error(), 5*interval
		}
		select {
		case <-ctx.Done():
			return
		case <-time.After(pause):
		}
	}
}

// warn logs an error of Watch, and mentions the removal only if that was requested.
func (h *Host) warn(err error) {
	if h.exists(removeFile) {
		slog.Warn("muster stays on this node for now", "cause", err)
	} else {
		slog.Warn("cannot check this node yet", "cause", err)
	}
}

type watcher struct {
	h        *Host
	interval time.Duration

	node      *reconciler // of the current record
	nextCheck time.Time
	podSeen   time.Time // the last time at which a node pod may have existed
}

func (w *watcher) step(ctx context.Context) (removed bool, _ error) {
	in, err := w.h.record()
	if err != nil {
		return false, err
	}
	if w.node == nil || w.node.status.Record != in.digest() {
		w.node, w.nextCheck = w.h.newReconciler(in, w.interval), time.Time{}
	}
	began, err := w.remove(ctx)
	if began {
		w.node.applied = false // a new pod may cancel the removal
		return err == nil, err
	}
	if in.Configured && time.Now().After(w.nextCheck) {
		pause := w.node.step(ctx)
		w.nextCheck = time.Now().Add(pause)
	}
	return false, err
}

// remove takes one step of the removal, if that is due. Then a nil error means that it is complete.
func (w *watcher) remove(ctx context.Context) (due bool, _ error) {
	unlock, err := w.h.Lock()
	if err != nil {
		w.podSeen = time.Now()
		if errors.Is(err, ErrLocked) {
			err = nil
		}
		return false, err
	}
	defer unlock()
	in, err := w.h.record() // a pod may have changed it before the lock was free
	if err != nil || in.Version == 0 {
		return err == nil, err
	}
	if !w.h.exists(removeFile) {
		labels := map[string]string{"app": "muster", "io.kubernetes.pod.namespace": in.Namespace}
		if found, err := w.h.Containerd(in).HasPod(ctx, labels); found || err != nil {
			w.podSeen = time.Now()
			return false, err
		}
		if time.Since(w.podSeen) < in.UninstallAfter {
			return false, nil
		}
		slog.Warn("removing muster, because this node has no pod of its DaemonSet", "for", in.UninstallAfter.String())
		if err := w.h.RequestRemoval(); err != nil {
			return false, err
		}
	}
	if in.Configured {
		if err := w.leaveContainerd(ctx, in); err != nil {
			return true, err
		}
	}
	return true, w.h.uninstall(ctx, in)
}

// leaveContainerd takes muster out of containerd. It returns an error while containers still need the agent.
func (w *watcher) leaveContainerd(ctx context.Context, in Installation) error {
	if w.node.superviseAgent(ctx) == nil {
		w.node.working = time.Now()
	}
	inUse, err := w.h.Containerd(in).Undo(ctx, w.node.overdue())
	if err != nil {
		return err
	}
	if inUse > 0 {
		return fmt.Errorf("new pods do not use it, but %d containers or snapshots still do", inUse)
	}
	in.Configured = false
	return w.h.writeRecord(in)
}
