// Package telemetry holds an agent's log, audit log and Prometheus metrics.
package telemetry

import (
	"log/slog"
	"net/http"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	dto "github.com/prometheus/client_model/go"
)

// A Log is a logger with the agent's audit log and metrics.
type Log struct {
	*slog.Logger
	PeerBytes, RegistryBytes, SentBytes, CorruptBytes prometheus.Counter
	Excluded, Denied, Indexed, BadIndexes, Mounts     prometheus.Counter
	Stages, MirrorRequests                            *prometheus.CounterVec // by outcome
	WithdrawnImages                                   prometheus.Counter
	UnreadableImages                                  prometheus.Gauge
	StageSeconds                                      prometheus.Histogram
	Waiting                                           Waiting

	node     string
	audit    *slog.Logger
	registry *prometheus.Registry
}

// New registers the metrics of a node.
func New(node string, log, audit *slog.Logger) *Log {
	l := &Log{Logger: log, node: node, audit: audit, registry: prometheus.NewRegistry()}
	vector := func(name, help string, labels ...string) *prometheus.CounterVec {
		v := prometheus.NewCounterVec(prometheus.CounterOpts{Name: name, Help: help}, labels)
		l.registry.MustRegister(v)
		return v
	}
	counter := func(name, help string) prometheus.Counter { return vector(name, help).WithLabelValues() }
	received := vector("muster_received_bytes_total", "Blob bytes received, by source.", "source")
	l.PeerBytes, l.RegistryBytes = received.WithLabelValues("peer"), received.WithLabelValues("origin")
	l.SentBytes = counter("muster_sent_bytes_total", "Blob bytes read for sending to peers.")
	l.CorruptBytes = counter("muster_wrong_bytes_total", "Bytes that did not match their digest.")
	l.Excluded = counter("muster_peers_passed_over_total", "Peers excluded from a job as slow, unreachable or faulty.")
	l.Denied = counter("muster_denied_total", "Peer requests for blobs that were denied.")
	l.Indexed = counter("muster_tables_built_total", "Layer indexes built on this node.")
	l.BadIndexes = counter("muster_wrong_tables_total", "Layer indexes from peers that did not match their layer.")
	l.Mounts = counter("muster_mounts_total", "Mounts created.")
	l.Stages = vector("muster_stages_total", "Finished staging operations, by outcome.", "outcome")
	l.MirrorRequests = vector("muster_mirror_requests_total",
		"Mirror requests, by outcome: served, missed (the client uses the registry), broken (aborted).", "outcome")
	l.StageSeconds = prometheus.NewHistogram(prometheus.HistogramOpts{
		Name: "muster_stage_seconds", Help: "Time from the staging request to readiness on this node.",
		Buckets: prometheus.ExponentialBuckets(0.1, 2, 14),
	})
	l.WithdrawnImages = counter("muster_containerd_images_withdrawn_total", "Unreadable images that the agent has removed from containerd.")
	l.UnreadableImages = prometheus.NewGauge(prometheus.GaugeOpts{
		Name: "muster_containerd_images_unreadable", Help: "containerd's images that cannot be completed or have a wrong diff ID.",
	})
	l.registry.MustRegister(l.StageSeconds, l.UnreadableImages)
	l.Register(prometheus.NewCounterFunc(prometheus.CounterOpts{
		Name: "muster_wait_seconds_total", Help: "Time that jobs have waited for images on this node, including failed attempts and reads.",
	}, l.Waiting.seconds))
	l.Register(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	// A series must exist at zero, or rate() misses its first increment.
	for _, outcome := range []string{"done", "failed", "refused"} {
		l.Stages.WithLabelValues(outcome)
	}
	for _, outcome := range []string{"served", "missed", "broken"} {
		l.MirrorRequests.WithLabelValues(outcome)
	}
	return l
}

// Register adds collectors to the metrics.
func (l *Log) Register(c ...prometheus.Collector) { l.registry.MustRegister(c...) }

// Traffic returns the blob bytes moved so far.
func (l *Log) Traffic() (fromRegistries, fromPeers, sent int64) {
	value := func(c prometheus.Counter) int64 {
		var m dto.Metric
		_ = c.Write(&m) // cannot fail for a counter
		return int64(m.GetCounter().GetValue())
	}
	return value(l.RegistryBytes), value(l.PeerBytes), value(l.SentBytes)
}

// Audit records a security-relevant event.
func (l *Log) Audit(event string, attrs ...any) {
	l.audit.Info("audit", append([]any{"event", event, "host", l.node}, attrs...)...)
}

// Gauge registers a metric that is computed when scraped.
func (l *Log) Gauge(name, help string, f func() float64) {
	l.registry.MustRegister(prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: name, Help: help}, f))
}

// Metrics serves the metrics.
func (l *Log) Metrics() http.Handler { return promhttp.HandlerFor(l.registry, promhttp.HandlerOpts{}) }
