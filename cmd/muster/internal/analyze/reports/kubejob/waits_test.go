package kubejob

import (
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/report"
)

// An init container runs for the first 25 s of a pod. Then kubelet pulls the application's image.
func TestInitContainerIsNotWaiting(t *testing.T) {
	const app, view, second = "127.0.0.1:5000/app:1", "127.0.0.1:5000/view:1", time.Second
	scheduled := time.Unix(1e9, 0).UTC()
	at := func(d time.Duration) string { return scheduled.Add(d).Format(time.RFC3339) }
	for name, row := range map[string]struct {
		resolved, took time.Duration
		measured       control.StartWait
		agentErr       error
		cause          report.Cause
		remedy         string
	}{
		"fast image":    {resolved: second / 10, took: second},
		"slow registry": {9 * second, 10 * second, control.StartWait{Resolving: 9 * second}, nil, report.CauseOrigin, "mirror"},
		"slow peer":     {9 * second, 10 * second, control.StartWait{Resolving: second}, nil, report.CauseUnknown, "kubectl describe"},
		"no index":      {second, 10 * second, control.StartWait{Unindexed: app}, nil, "no index", "'muster index push " + app + "'"},
		"no agent":      {0, 10 * second, control.StartWait{}, errors.New("forbidden"), report.CauseUnknown, "-n ns -l job-name=solve'"},
	} {
		var p pod
		err := json.Unmarshal(fmt.Appendf(nil, `{"metadata": {"creationTimestamp": %[1]q, "ownerReferences": [{"uid": "u"}]},
			"spec": {"nodeName": "n1", "initContainers": [{"name": "view", "image": %[4]q}], "containers": [{"name": "app", "image": %[5]q}]},
			"status": {"initContainerStatuses": [{"name": "view", "state": {"terminated": {"startedAt": %[1]q, "finishedAt": %[2]q}}}],
				"containerStatuses": [{"name": "app", "state": {"running": {"startedAt": %[3]q}}}]}}`,
			at(0), at(25*second), at(25*second+row.took), view, app), &p)
		if err != nil {
			t.Fatal(err)
		}
		s, err := startOf(job{Metadata: metadata{Name: "solve", Namespace: "ns", UID: "u"}}, []pod{p})
		if err != nil {
			t.Fatal(err)
		}
		row.measured.Spans = []control.Phase{{End: row.took}}
		s.nodes[0].historyErr = row.agentErr
		s.nodes[0].history = []control.Record{{
			Job: containerdJob, Image: app, Digest: appDigest, Began: scheduled.Add(25 * second), StartWait: &row.measured,
			State: control.HostState{Phase: control.PhaseDone, Took: row.took, Phases: []control.Phase{{Name: control.PointResolved, End: row.resolved}}},
		}}
		r, err := s.report(0)
		if err != nil {
			t.Fatal(err)
		}
		if math.Abs(r.Waiting-row.took.Seconds()) > 1e-6 || len(r.Delays) != min(len(row.cause), 1) {
			t.Errorf("%s: %.2f node-seconds, want %v; delays %+v", name, r.Waiting, row.took, r.Delays)
		}
		for _, d := range r.Delays {
			if d.Kind != row.cause || !strings.Contains(d.Remedy, row.remedy) {
				t.Errorf("%s: %+v", name, d)
			}
		}
	}
}
