package resolve

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/swarm/catalog"
	"github.com/muster-hpc/muster/agent/internal/swarm/nodetest"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/stopwatch"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

type world struct {
	t         *testing.T
	registry  *nodetest.Registry
	network   *peer.Memory
	hosts     []peer.Host
	resolvers map[string]*Resolver

	mu      sync.Mutex
	running map[string]*Resolution // by node, for the current job
}

func exitCode(err error) int {
	if errors.Is(err, origin.ErrNotFound) {
		return control.CodeNotFound
	}
	return control.CodeUnreachable
}

// newWorld starts nodes n0, n1 and so on. All are seeds unless some are named.
func newWorld(t *testing.T, nodes int, seeds ...string) *world {
	w := &world{t: t, registry: nodetest.NewRegistry(t, image.WholeBelow), network: peer.NewMemory(), resolvers: map[string]*Resolver{}}
	var names []string
	for i := range nodes {
		names = append(names, fmt.Sprint("n", i))
	}
	w.hosts = nodetest.Start(t, w.network, func(n *nodetest.Node) {
		n.Seed = func(name string) bool { return len(seeds) == 0 || slices.Contains(seeds, name) }
		allowed := func(string) error { return nil }
		r := New(t.Context(), Options{
			Node: n.Node, Authz: n.Authz, Image: image.Options{Store: n.Cache.Store}, Repository: w.registry.Repository,
			Allowed: allowed, Group: func(string) string { return "" }, ExitCode: exitCode,
			Catalog: catalog.New(catalog.Options{Node: n.Node, Cache: n.Cache, Authz: n.Authz}),
		})
		t.Cleanup(r.Close)
		w.resolvers[n.Name] = r
		peer.Handle(n.Server, SpecRPC, func(ctx context.Context, _ string, _ Request) ([]byte, error) {
			w.mu.Lock()
			x := w.running[n.Name]
			w.mu.Unlock()
			if x == nil {
				return nil, peer.ErrNotHere
			}
			return x.Respond(ctx)
		})
	}, names...)
	return w
}

func (w *world) request(job string) Request {
	return Request{Job: job, Image: w.registry.Ref, Hosts: w.hosts, UID: 1000}
}

// run resolves a job on all nodes but absent at once, and returns their Resolutions. Each node with a plan decodes the image.
func (w *world) run(q Request, absent string) map[string]*Resolution {
	running := map[string]*Resolution{}
	for name, r := range w.resolvers {
		if name != absent {
			running[name] = r.Begin(q.ID())
		}
	}
	w.mu.Lock()
	w.running = running
	w.mu.Unlock()
	var nodes sync.WaitGroup
	for _, x := range running {
		nodes.Go(func() {
			err := x.Run(w.t.Context(), q, func(p *Plan, generated Generated) (err error) {
				if b := generated[p.Spec.Blobs[0].Digest]; b != nil {
					_, err = x.r.DecodeImage(b, q, p)
				}
				return err
			})
			if err != nil {
				x.Fail(err)
			}
		})
	}
	nodes.Wait()
	return running
}

// onePlan checks that all nodes have the same plan, and returns one of them.
func (w *world) onePlan(running map[string]*Resolution) (p *Plan) {
	w.t.Helper()
	for name, x := range running {
		nodetest.Check(w.t, x.Wait(w.t.Context()))
		if p != nil && x.Plan().ID != p.ID || x.Plan().Nodes[x.Plan().Me].Name != name {
			w.t.Fatalf("%s has another plan, or another place in it", name)
		}
		p = x.Plan()
	}
	return p
}

func TestOneNodeResolvesForALargeJob(t *testing.T) {
	one := newWorld(t, 1)
	one.onePlan(one.run(one.request("job"), ""))
	w := newWorld(t, 2*relayFanOut)
	q := w.request("job")
	p := w.onePlan(w.run(q, ""))
	if got, want := w.registry.Requests.Load(), one.registry.Requests.Load(); got != want {
		t.Errorf("%d requests to the registry; a single node makes %d", got, want)
	}
	layer := w.registry.Image.Layers[0]
	if n := p.Number(layer.Digest); !p.IsLayer(n) || p.IsProfile(n) || p.LargestUnindexed() != n || p.Descriptor(n).Ref() != layer.Ref() {
		t.Errorf("the layer is blob %d of %+v", n, p.Spec.Blobs)
	}
	if err := w.resolvers["n0"].CheckSigner(p.Spec, q); err != nil || !Pins(p.Spec.Image, q.Image) {
		t.Errorf("the spec is for %s: %v", p.Spec.Image, err)
	}
	forged := *p.Spec
	forged.Manifest = ztoc.DigestOf(nil)
	if err := w.resolvers["n0"].CheckSigner(&forged, q); err == nil {
		t.Error("a changed spec passes as the resolver's")
	}
}

func TestBackupResolverTakesOver(t *testing.T) {
	w := newWorld(t, 4)
	q := w.request("job")
	order := w.resolvers["n0"].resolvers(q.ID(), q)
	p := w.onePlan(w.run(q, order[0]))
	if signer, _ := w.resolvers["n0"].Authz.SignerOf(p.Spec); signer != order[1] {
		t.Errorf("signed by %q, not by the second of %v", signer, order)
	}
}

func TestAllNodesReportAMissingImage(t *testing.T) {
	w := newWorld(t, 3)
	q := w.request("job")
	q.Image = w.registry.Host + "/app:absent"
	for name, x := range w.run(q, "") {
		if err := x.Wait(t.Context()); err == nil || x.r.code(err) != control.CodeNotFound || !strings.HasPrefix(err.Error(), "image "+q.Image) {
			t.Errorf("%s: %v", name, err)
		}
	}
	if n := w.registry.Requests.Load(); n != 1 {
		t.Errorf("%d requests to the registry", n)
	}
}

func TestCachedImageIsOnlyItsUsersInAnOutage(t *testing.T) {
	w := newWorld(t, 1)
	as := func(job string, uid uint32) error {
		q := w.request(job)
		q.UID, q.Secret, q.Pull = uid, map[string]string{"registry": "user:password"}, control.PullMissing
		return w.run(q, "")["n0"].Wait(t.Context())
	}
	nodetest.Check(t, as("first", 1000))
	w.registry.Down.Store(true)
	if err := as("again", 1000); err != nil {
		t.Errorf("the same user: %v", err)
	}
	if err := as("other", 1001); !errors.Is(err, origin.ErrUnreachable) {
		t.Errorf("another user: %v", err)
	}
}

func TestArrayIsResolvedOnce(t *testing.T) {
	w := newWorld(t, 1)
	q := w.request("job")
	q.Array = "7"
	first := w.resolvers["n0"].arrayImage(t.Context(), q, new(stopwatch.Stopwatch))
	w.registry.Requests.Store(0)
	if second := w.resolvers["n0"].arrayImage(t.Context(), q, new(stopwatch.Stopwatch)); second != first || !Pins(first, q.Image) || w.registry.Requests.Load() > 0 {
		t.Errorf("%s, then %s after %d requests", first, second, w.registry.Requests.Load())
	}
}

func TestOlderAgentsDoNotFollowASpecWithAnIdentity(t *testing.T) {
	w := newWorld(t, 1)
	q := w.request("job")
	spec := *w.onePlan(w.run(q, "")).Spec
	spec.Blobs = slices.Clone(spec.Blobs)
	spec.Blobs[1].Digest = ztoc.IdentityOf("file")
	encoded, err := spec.Encode()
	nodetest.Check(t, err)
	p, err := w.resolvers["n0"].NewPlan(q.ID(), Replan(encoded))
	nodetest.Check(t, err)
	if _, err := planner.New(p.Spec); !errors.Is(err, planner.ErrVersion) || !CanFollow(p.Spec) {
		t.Errorf("an agent that knows no identity digests gets: %v", err)
	}
}
