package telemetry

import (
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

func TestMetrics(t *testing.T) {
	l := New("node", nil, nil)
	New("other", nil, nil).PeerBytes.Add(100) // nodes in one process share no counter
	l.RegistryBytes.Add(1)
	l.PeerBytes.Add(2)
	l.SentBytes.Add(3)
	if registry, peers, sent := l.Traffic(); registry != 1 || peers != 2 || sent != 3 {
		t.Errorf("traffic: %d, %d, %d", registry, peers, sent)
	}
	l.Gauge("muster_example", "An example.", func() float64 { return 4 })
	w := httptest.NewRecorder()
	l.Metrics().ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/metrics", nil))
	for _, line := range []string{
		`muster_received_bytes_total{source="origin"} 1`,
		`muster_received_bytes_total{source="peer"} 2`,
		`muster_sent_bytes_total 3`,
		`muster_example 4`,
		// Alerts need these before the first event.
		`muster_stages_total{outcome="failed"} 0`,
		`muster_mirror_requests_total{outcome="broken"} 0`,
		`muster_wrong_bytes_total 0`,
	} {
		if !strings.Contains(w.Body.String(), "\n"+line+"\n") {
			t.Errorf("the metrics lack %s", line)
		}
	}
}

func TestAuditHasItsOwnLog(t *testing.T) {
	var log, audit strings.Builder
	New("node", slog.New(slog.NewTextHandler(&log, nil)), slog.New(slog.NewTextHandler(&audit, nil))).Audit("refused", "uid", 7)
	if log.Len() > 0 || !strings.HasSuffix(audit.String(), "msg=audit event=refused host=node uid=7\n") {
		t.Errorf("log %q, audit log %q", &log, &audit)
	}
}
