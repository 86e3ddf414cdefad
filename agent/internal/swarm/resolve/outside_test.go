package resolve

import (
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/nodetest"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
)

// outsideWorld returns a job on n0 in a cluster whose only seed is n1.
func outsideWorld(t *testing.T) (w *world, q Request) {
	w = newWorld(t, 2, "n1")
	q = w.request("job")
	q.Hosts = w.hosts[:1]
	return w, q
}

func TestDelegation(t *testing.T) {
	w, q := outsideWorld(t)
	node, seed, seeds := w.resolvers["n0"], w.resolvers["n1"], w.hosts[1:]
	delegated := q.delegated("id", seeds)
	nodetest.Check(t, seed.CheckDelegation(delegated))
	if node.CheckDelegation(delegated) == nil || seed.CheckDelegation(q) == nil {
		t.Error("a delegation is accepted by a node that is no seed, or with a mount")
	}
	outside := w.onePlan(w.run(delegated, "n0"))
	res, err := node.Begin(q.ID()).delegate(t.Context(), q, seeds)
	nodetest.Check(t, err)
	inside, err := node.NewPlan(q.ID(), res.encoded)
	nodetest.Check(t, err)
	nodetest.Check(t, node.CheckSigner(inside.Spec, q))
	if inside.ID != outside.ID || inside.IsOutside() || inside.IsSeed || !outside.IsOutside() {
		t.Errorf("the node has %+v, the seed %+v", inside, outside)
	}
	if got, theirs := inside.OutsideSeeds(q); !slices.Equal(got, seeds) || theirs.ID() != delegated.ID() {
		t.Errorf("the plan says that %v run %s", got, theirs.ID())
	}
}

func TestProbeSeed(t *testing.T) {
	w, q := outsideWorld(t)
	node, seed := w.resolvers["n0"], w.resolvers["n1"]
	nodetest.Check(t, node.probe(t.Context(), w.hosts[1]))
	if err := seed.probe(t.Context(), w.hosts[0]); !errors.Is(err, peer.ErrDenied) {
		t.Errorf("a node that is no seed: %v", err)
	}
	ask := func(image string) (probeResponse, error) {
		return peer.Ask(t.Context(), node.Node.Client, w.hosts[1], probeRPC, probeRequest{Planner: planner.Version, Image: image})
	}
	if got, err := ask(q.Image); err != nil || got.Digest != w.registry.Image.Digest {
		t.Errorf("an image: %+v, %v", got, err)
	}
	if got, err := ask(w.registry.Host + "/app:absent"); err != nil || got.Error == nil || got.Error.Code != control.CodeNotFound {
		t.Errorf("a missing image: %+v, %v", got, err)
	}
	if _, err := ask(t.TempDir() + "/image.sif"); !errors.Is(err, peer.ErrDenied) {
		t.Errorf("a file on the seed: %v", err)
	}
}

func TestJobWithoutSeedOrRegistryNamesTheSetting(t *testing.T) {
	w, q := outsideWorld(t)
	w.registry.Down.Store(true)
	if err := w.run(q, "n1")["n0"].Wait(t.Context()); err == nil || !strings.Contains(err.Error(), "no node of the job is in cluster.seeds") {
		t.Error(err)
	}
}
