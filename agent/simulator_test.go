package agent_test

import (
	"fmt"
	"os"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/internal/memnet"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/planner/sim"
	"github.com/muster-hpc/muster/tests/registry"
)

// TestAgentsAgainstSimulator stages one job on whole agents, and has the simulator of 'make sim' predict it for the same links.
func TestAgentsAgainstSimulator(t *testing.T) {
	if os.Getenv("MUSTER_LONG") == "" {
		t.Skip("runs 256 agents, whose caches take 8 GB; set MUSTER_LONG=1")
	}
	for _, n := range []int{16, 64, 256} {
		runInVirtualTime(t, fmt.Sprint(n), func(t *testing.T) { compareWithSimulator(t, n) })
	}
}

func compareWithSimulator(t *testing.T, n int) {
	var archives []int
	for _, size := range sim.Image {
		archives = append(archives, int(size/2)) // compressed, that is a quarter of the simulator's image
	}
	w := newWorld(t, archives...)
	w.indexLayersFrom(1)
	nodes, model := w.swarm(n, defaultTimeouts), sim.Uniform(n, float64(100*registry.Mbit), 1, 0, 0)
	w.setLinksAs(model, nodes)
	w.proxy.ResetLog()

	began := time.Now()
	w.prologs(nodes, control.StageRequest{Job: "job", Ready: control.Complete, NoMount: true, UID: -1})
	took, predicted := time.Since(began).Seconds(), w.simulate(model)
	lowerBound := float64(w.size) * model.Overhead / model.Origin.Rate
	t.Logf("%d nodes, %.1f MB: agents %.2f s, simulator %.2f s, lower bound %.2f s", n, float64(w.size)/1e6, took, predicted, lowerBound)
	if took < lowerBound || took > 1.5*predicted {
		t.Error("want a time between the lower bound and 1.5 times the simulator's")
	}
	w.pulledAtMost(1.03, nodes[0], nodes[n/2], nodes[n-1])
}

// setLinksAs gives the nodes and the registry the links of a simulated cluster. Packet headers become a lower rate.
func (w *world) setLinksAs(model *sim.Cluster, nodes []*node) {
	link := func(rate, latency float64) memnet.Link {
		return memnet.Link{Rate: int64(rate / model.Overhead), Latency: time.Duration(latency * float64(time.Second))}
	}
	for i, n := range nodes {
		w.links.Host(n.name).SetLink(link(model.Hosts[i].Up, model.Hop/2))
	}
	w.links.Host(registryHost).SetLink(link(model.Origin.Rate, (model.Origin.Latency-model.Hop)/2))
}

// simulate returns the seconds until all nodes of a simulated cluster have the world's layers.
func (w *world) simulate(model *sim.Cluster) float64 {
	var sizes []int64
	for _, l := range w.layers {
		sizes = append(sizes, l.Size)
	}
	plan, err := planner.New(sim.Spec(len(model.Hosts), 0, planner.Params{}, true, sizes...))
	w.must(err)
	outcome, err := sim.Simulate(plan, model)
	w.must(err)
	return outcome.Makespan()
}
