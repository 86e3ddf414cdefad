package agent_test

import (
	"os"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
)

// Nodes that are starved of CPU wait for a slow builder instead of adding to the load. A second build confirms the first.
func TestSaturatedNodesIndexEachLayerAtMostTwice(t *testing.T) {
	if testing.Short() || os.Getenv("MUSTER_LONG") == "" {
		t.Skip("occupies all cores for a minute: set MUSTER_LONG=1")
	}
	const nodes = 16
	w := newWorld(t, 96<<20, 24<<20)
	swarm := w.swarm(nodes, nil)
	saturate(t)
	if r := w.stage(swarm[0], nodes, func(q *control.StageRequest) { q.Timeout = 10 * time.Minute }); r.Failed > 0 {
		t.Errorf("%d nodes failed", r.Failed)
	}
	for i, l := range w.layers {
		builds := 0
		for _, n := range swarm {
			if layerindex.In(n.store).HasDigests(l.Digest, layerindex.Trusted) { // only a build leaves them
				builds++
			}
		}
		if builds < 1 || builds > 2 {
			t.Errorf("layer %d was indexed %d times", i, builds)
		}
	}
}
