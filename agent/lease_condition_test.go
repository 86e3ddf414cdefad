package agent_test

import (
	"sync"
	"testing"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/tests/registry"
	"github.com/muster-hpc/muster/ztoc"
)

func callerHas(layers []ztoc.BlobRef) (c control.LeaseCondition) {
	for _, l := range layers {
		c.AddBlob(l.Digest)
	}
	return c
}

// isDeclined requests a lease on the image, and reports whether the agent declined. If the lease is granted, it reads the image.
func (w *world) isDeclined(n *node, q control.StageRequest) bool {
	q.Image = w.image
	img, leave, err := w.lease(n, q, noRoute{})
	if _, declined := control.Declined(err); declined {
		return true
	}
	if err == nil {
		defer leave()
		err = w.readLayers(img)
	}
	if err != nil {
		w.t.Errorf("%s: %v", n.name, err)
	}
	return false
}

func TestLeaseIsDeclinedOnlyToAvoidADownload(t *testing.T) {
	w := newWorld(t, 2<<20, 1<<20)
	nodes := w.swarm(3, nil)
	cachedOnly := control.StageRequest{Condition: control.LeaseCondition{CachedOnly: true}}
	if !w.isDeclined(nodes[0], cachedOnly) || w.proxy.Count(registry.Match{}) > 0 {
		t.Error("an agent without the image must decline, and must not ask the registry")
	}

	var tasks sync.WaitGroup
	for _, n := range nodes {
		tasks.Go(func() {
			if !w.isDeclined(n, control.StageRequest{Job: "declined", Hosts: hosts(len(nodes)), Condition: callerHas(w.layers)}) {
				t.Errorf("%s has not declined an image that only the user has", n.name)
			}
		})
	}
	tasks.Wait()
	requests := w.proxy.Count(registry.Match{})
	if !w.isDeclined(nodes[1], control.StageRequest{Job: "declined", Hosts: hosts(len(nodes))}) || w.proxy.Count(registry.Match{}) > requests {
		t.Error("a late node must get the same answer whatever it has cached, without a request to the registry")
	}
	if n := w.layerBytes(); n > 0 {
		t.Errorf("the agents have downloaded %d bytes", n)
	}
	w.until(func() bool { return len(w.jobs(nodes[0]))+len(w.jobs(nodes[1]))+len(w.jobs(nodes[2])) == 0 })

	if w.isDeclined(nodes[0], control.StageRequest{Job: "partly", Condition: callerHas(w.layers[1:])}) {
		t.Error("declined, although the user lacks a layer")
	}
	if w.isDeclined(nodes[0], control.StageRequest{Job: "both", Condition: callerHas(w.layers)}) || w.isDeclined(nodes[0], cachedOnly) {
		t.Error("declined, although the agent has the image")
	}
}
