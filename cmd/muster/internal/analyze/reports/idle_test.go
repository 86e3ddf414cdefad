package reports

import (
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/report"
)

func TestNotesNodesThatMayHaveBeenIdle(t *testing.T) {
	for name, c := range map[string]struct {
		hosts    []report.Host
		waiting  float64
		jobNodes int
		want     string
	}{
		"a step on one of four nodes":  {[]report.Host{{StartWait: 6}}, 6, 4, "cost 24.0 node-seconds"},
		"one of two nodes reads":       {[]report.Host{{StartWait: 1, ReadWait: 8}, {StartWait: 1}}, 10, 0, "cost 18.0 node-seconds"},
		"a pull by the batch script":   {[]report.Host{{StartWait: 6}}, 24, 4, ""},
		"a prolog waits for the other": {[]report.Host{{StartWait: 6}, {StartWait: 1, Idle: 5}}, 12, 2, ""},
		"a node of two jobs":           {[]report.Host{{StartWait: 6, Overlap: 3}}, 3, 1, ""},
		"a short wait":                 {[]report.Host{{StartWait: 1}}, 1, 4, ""},
	} {
		r := &report.Report{Hosts: c.hosts, Nodes: len(c.hosts), Waiting: c.waiting}
		noteIdleNodes([]*report.Report{r}, c.jobNodes)
		if got := strings.Join(r.Notes, " "); !strings.Contains(got, c.want) || (got == "") != (c.want == "") {
			t.Errorf("%s: %q, want %q", name, got, c.want)
		}
	}
}

func TestStepsThatWaitTogetherLeaveNoNodeIdle(t *testing.T) {
	large := len(parseJobs("7", "7|7|node[1-256]")[0].nodes)
	for _, c := range []struct {
		apart    time.Duration
		jobNodes int
		want     string
	}{{0, 4, ""}, {time.Minute, 4, "cost 24.0 node-seconds"}, {0, large, "cost 1536.0 node-seconds"}} {
		var job []*report.Report
		for i := range 4 {
			began := time.Unix(1e9, 0).Add(time.Duration(i) * c.apart)
			job = append(job, &report.Report{Began: began, Hosts: []report.Host{{StartWait: 6}}, Nodes: 1, Waiting: 6})
		}
		noteIdleNodes(job, c.jobNodes)
		if got := strings.Join(job[0].Notes, " "); !strings.Contains(got, c.want) || (got == "") != (c.want == "") {
			t.Errorf("%+v: %q", c, got)
		}
	}
}
