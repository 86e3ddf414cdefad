package node

import (
	"context"
	"log/slog"
	"net"
	"net/http"
	"sync"
	"time"
)

// readiness is the answer to kubelet's probe.
type readiness struct {
	mu      sync.Mutex
	problem string // empty: ready
}

// set records why the node is not ready, or nil, and logs a change.
func (r *readiness) set(err error) {
	problem := ""
	if err != nil {
		problem = err.Error()
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if problem == r.problem {
		return
	}
	if r.problem = problem; err == nil {
		slog.Info("ready: containerd uses muster")
	} else {
		slog.Warn("not ready", "cause", problem)
	}
}

func (r *readiness) ServeHTTP(w http.ResponseWriter, _ *http.Request) {
	r.mu.Lock()
	problem := r.problem
	r.mu.Unlock()
	if problem != "" {
		http.Error(w, problem, http.StatusServiceUnavailable)
	}
}

func (r *readiness) serve(ctx context.Context, l net.Listener) {
	s := &http.Server{Handler: r, ReadTimeout: 5 * time.Second, WriteTimeout: 5 * time.Second}
	defer context.AfterFunc(ctx, func() { _ = s.Close() })()
	_ = s.Serve(l) // returns on Close
}
