package report_test

import (
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/report"
)

// The first row has the figures of three nodes of which one could send only 8 Mbit/s.
func TestSenderThatTheOthersHaveLeftIsNamed(t *testing.T) {
	for name, row := range map[string]struct {
		left    [3]string     // by each node
		origin  int64         // bytes of the other nodes
		awaited time.Duration // the origin, by each node
		isNamed bool
	}{
		"a slow sender":        {[3]string{"node0001", "", "node0001"}, 13e6, 0, true},
		"it awaits the origin": {[3]string{"node0001", "", "node0001"}, 13e6, 3 * second, false},
		"one witness":          {[3]string{"node0001", "", ""}, 13e6, 0, false},
		"each blames another":  {[3]string{"node0001", "node0002", "node0001"}, 13e6, 0, false},
		"the only fetcher":     {[3]string{"node0001", "", "node0001"}, 0, 0, false},
	} {
		stage, hosts := stageOf(3)
		for i := range hosts {
			c := &hosts[i].Records[0]
			c.State.Bytes, c.Waits.Reads = control.Sources{Origin: row.origin, Peer: 18e6}, 4*second
			c.Waits.Work.Origin = row.awaited
			if row.left[i] != "" {
				c.State.Late = []control.LatePeer{{Host: row.left[i], Why: "too slow: 0.66 MB/s with 7.9 MB remaining, far behind the other sources", Waited: 3 * second}}
			}
		}
		r, err := report.Of(stage, hosts, 0)
		if err != nil || strings.HasSuffix(r.Reads.Source, "link of node node0001") != row.isNamed {
			t.Errorf("%s: %v, %+v", name, err, r.Reads)
		}
	}
}
