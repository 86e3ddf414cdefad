package agent_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/tests/registry"
)

// Seeds forward whole pieces, so behind a slow registry they are silent for long.
func TestSlowRegistryCostsOneCopyOrASentence(t *testing.T) {
	for _, c := range []struct {
		nodes   int
		rate    int64 // of the registry's link, in bytes per second
		oneCopy bool
	}{{3, 1 << 20, true}, {3, 250 << 10, true}, {3, 125 << 10, true}, {3, 45 << 10, true}, {8, 250 << 10, false}, {12, 400 << 10, false}} {
		t.Run(fmt.Sprint(c.nodes, " nodes at ", c.rate), func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				w := newWorld(t, 4<<20, 4<<20)
				nodes := w.swarm(c.nodes, defaultTimeouts)
				w.proxy.ResetLog()
				w.proxy.SetRate(c.rate)
				isTold := false
				for _, r := range w.prologs(nodes, control.StageRequest{Job: "job", Ready: control.Complete, NoMount: true}) {
					isTold = isTold || strings.Contains(r.Hosts[0].Fallback, "more than its share")
				}
				copies := float64(w.proxy.Bytes(registry.Match{Method: "GET"})) / float64(w.size)
				isExcused := isTold && !c.oneCopy && copies < 2
				if copies > 1.1 && !isExcused {
					t.Errorf("the registry sent %.2f copies; the job was told: %v", copies, isTold)
				}
				if isTold && copies < 1.01 {
					t.Error("the job was told of a fallback that did not happen")
				}
			})
		})
	}
}
