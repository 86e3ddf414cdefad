package agent_test

import (
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
)

// The registry sends 1 MB/s per response. With one request each, four seeds would need 34 s.
func TestManySeedsAddRequests(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		w := newWorld(t, 128<<20)
		w.proxy.SetConnRate(1e6)
		nodes, began := w.swarm(4, nil), time.Now()
		w.prologs(nodes, control.StageRequest{Job: "job", Ready: control.Complete, NoMount: true, UID: -1})
		if took := time.Since(began); took > 15*time.Second {
			t.Errorf("the download took %v", took)
		}
		w.pulledAtMost(1.01, nodes...)
	})
}
