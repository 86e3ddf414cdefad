package agent

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"time"

	"github.com/muster-hpc/muster/agent/mirror"
	"github.com/muster-hpc/muster/internal/panics"
)

// The limits on open connections.
const (
	mirrorConns = 1024
	metricConns = 64
)

// serveHTTP runs s until stop is closed, and then gives running requests a grace period.
func serveHTTP(g panics.Group, s *http.Server, l net.Listener, stop <-chan struct{}, grace time.Duration) {
	g.Go(func() error {
		if err := s.Serve(l); !errors.Is(err, http.ErrServerClosed) {
			return err
		}
		return nil
	})
	g.Go(func() error {
		<-stop
		ctx, cancel := context.WithTimeout(context.Background(), grace)
		defer cancel()
		_, _ = s.Shutdown(ctx), s.Close()
		return nil
	})
}

func (a *Agent) mirrorServer() *http.Server {
	return &http.Server{
		ReadHeaderTimeout: 10 * time.Second, WriteTimeout: mirror.TakeWithin, IdleTimeout: 2 * time.Minute,
		MaxHeaderBytes: 64 << 10, ErrorLog: slog.NewLogLogger(a.log.Handler(), slog.LevelDebug),
		Handler: &mirror.Handler{
			Source: a.mirror, Registry: a.o.Mirror.Registry, Log: a.o.Log,
			Done: func(o mirror.Outcome) { a.log.MirrorRequests.WithLabelValues(string(o)).Inc() },
		},
	}
}

func (a *Agent) metricsServer() *http.Server {
	mux := http.NewServeMux()
	mux.Handle("GET /metrics", a.log.Metrics())
	mux.Handle("GET /healthz", http.TimeoutHandler(http.HandlerFunc(a.serveHealth), healthTimeout, "the cache does not respond\n"))
	return &http.Server{Handler: mux, ReadHeaderTimeout: 5 * time.Second, ReadTimeout: 10 * time.Second, WriteTimeout: time.Minute}
}

// healthTimeout is how long /healthz waits for a cache whose disk hangs.
const healthTimeout = 4 * time.Second

func (a *Agent) serveHealth(w http.ResponseWriter, _ *http.Request) {
	if fault := a.fault(); fault != nil {
		http.Error(w, fault.Text, http.StatusServiceUnavailable)
		return
	}
	_, _ = w.Write([]byte("ok\n"))
}

func (a *Agent) registerGauges() {
	gauge := a.log.Gauge
	gauge("muster_jobs", "Jobs on this node.", func() float64 { return float64(len(a.swarm.Jobs())) })
	gauge("muster_members", "Agents known to gossip.", func() float64 { return float64(len(a.swarm.Node.Members())) })
	gauge("muster_peer_connections", "Connections from peers.", func() float64 { return float64(a.swarm.Node.Server.Stats().Conns) })
	gauge("muster_store_quota_bytes", "Size limit of the cache.", func() float64 { return float64(a.o.Store.Quota()) })
	gauge("muster_store_used_bytes", "Disk space used by the cache.", func() float64 { return float64(a.o.Store.Used()) })
}
