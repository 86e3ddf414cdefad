package reports

import (
	"strings"
	"testing"

	"github.com/muster-hpc/muster/report"
)

func TestNotesNodesThatMayHaveBeenIdle(t *testing.T) {
	for name, c := range map[string]struct {
		hosts    []report.Host
		waiting  float64
		jobNodes int
		want     string
	}{
		"a step on one of four nodes":  {[]report.Host{{StartWait: 6}}, 6, 4, "up to 24.0 node-seconds"},
		"one of two nodes reads":       {[]report.Host{{StartWait: 1, ReadWait: 8}, {StartWait: 1}}, 10, 0, "up to 18.0 node-seconds"},
		"a pull by the batch script":   {[]report.Host{{StartWait: 6}}, 24, 4, ""},
		"a prolog waits for the other": {[]report.Host{{StartWait: 6}, {StartWait: 1, Idle: 5}}, 12, 2, ""},
		"a node of two jobs":           {[]report.Host{{StartWait: 6, Overlap: 3}}, 3, 1, ""},
		"a short wait":                 {[]report.Host{{StartWait: 1}}, 1, 4, ""},
	} {
		r := &report.Report{Hosts: c.hosts, Nodes: len(c.hosts), Waiting: c.waiting}
		noteIdleNodes(r, c.jobNodes)
		if got := strings.Join(r.Notes, " "); !strings.Contains(got, c.want) || (got == "") != (c.want == "") {
			t.Errorf("%s: %q, want %q", name, got, c.want)
		}
	}
}
