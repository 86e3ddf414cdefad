package indexer

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"testing"

	"golang.org/x/sync/errgroup"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/swarm/authz"
	"github.com/muster-hpc/muster/agent/internal/swarm/backoff"
	"github.com/muster-hpc/muster/agent/internal/swarm/budget"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/nodetest"
	"github.com/muster-hpc/muster/agent/internal/swarm/progress"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/internal/swarm/transfer"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// A job is three nodes that have all of an image's only layer, and no index.
type job struct {
	t        *testing.T
	registry *nodetest.Registry
	sets     []*Set // the layer's indexer first, then the second one
	budgeted atomic.Bool
}

const layerNumber = 1 // in the plan

func newJob(t *testing.T, trust Trust, slow ...string) *job {
	j := &job{t: t, registry: nodetest.NewRegistry(t, layerindex.MinDigested)}
	var indexers []*Indexer
	var nodes []*nodetest.Node
	hosts := nodetest.Start(t, peer.NewMemory(), func(n *nodetest.Node) {
		transfers := transfer.New(transfer.Options{
			Node: n.Node, Cache: n.Cache, Authz: n.Authz, Backoff: new(backoff.Table), Repository: j.registry.Repository,
			Serves: func(string) bool { return true }, Busy: func() bool { return false }, Budget: new(budget.Budget),
		})
		n.Source, nodes = transfers, append(nodes, n)
		indexers = append(indexers, New(Options{Node: n.Node, Cache: n.Cache, Transfers: transfers, Trust: trust}))
		n.Hold(j.registry.Host, j.registry.Layer, true)
	}, "a", "b", "c")

	img := j.registry.Image
	q := resolve.Request{Job: "job", Image: j.registry.Ref, Hosts: hosts}
	blobs, generated, err := resolve.Blobs(&image.Surveyed{Image: img, Tables: [][]byte{nil}})
	nodetest.Check(t, err)
	spec := &planner.JobSpec{Planner: planner.Version, Job: q.ID(), Image: img.Ref.WithDigest(img.Digest).String(), Manifest: img.Digest, Blobs: blobs}
	for _, h := range hosts {
		spec.Hosts = append(spec.Hosts, planner.Host{Name: h.Name, Addr: h.Addr, Seed: true, Slow: slices.Contains(slow, h.Name)})
	}
	nodetest.Check(t, authz.Sign(nodes[0].Client, spec, true))
	encoded, err := spec.Encode()
	nodetest.Check(t, err)

	var sets []*Set
	for i, x := range indexers {
		p, err := resolve.New(t.Context(), resolve.Options{Node: x.Node}).NewPlan(q.ID(), encoded)
		nodetest.Check(t, err)
		session, err := x.Transfers.NewSession(t.Context(), transfer.Job{
			Plan: p, Progress: progress.New(x.Node.Name, nodes[i].Cache, x.Node.Measured.Paused),
			Request: func() resolve.Request { return q }, Background: j.budgeted.Load, Yields: func() bool { return false },
		}, generated)
		nodetest.Check(t, err)
		s := x.NewSet(session, t.Context().Done())
		session.Register(generated)
		t.Cleanup(session.Close)
		t.Cleanup(s.Close)
		sets = append(sets, s)
	}
	order := sets[0].plan.Indexers(layerNumber, builders)
	for _, i := range append(order, 0, 1, 2) {
		if !slices.Contains(j.sets, sets[i]) {
			j.sets = append(j.sets, sets[i])
		}
	}
	return j
}

// each runs a step on some nodes at once.
func (j *job) each(sets []*Set, step func(*Set, context.Context) error) error {
	var g errgroup.Group
	for _, s := range sets {
		g.Go(func() error { return step(s, j.t.Context()) })
	}
	return g.Wait()
}

func (j *job) ensure(s *Set, ctx context.Context) error { return s.Ensure(ctx, j.registry.Image) }

func (j *job) confirm(s *Set, ctx context.Context) error { return s.Confirm(ctx, j.registry.Image) }

// has reports whether a node has the right index in a scope.
func (j *job) has(s *Set, scope layerindex.Scope) bool {
	return bytes.Equal(s.x.store.Get(j.registry.Image.Layers[0], scope), j.registry.Index)
}

func TestTrustDecidesWhoBuildsAndWhatIsKept(t *testing.T) {
	for trust, want := range map[Trust]struct{ built, trustedAtOnce bool }{
		TrustBuilder: {false, true}, TrustTwo: {false, false}, TrustSelf: {true, true},
	} {
		t.Run(string(trust), func(t *testing.T) {
			j := newJob(t, trust)
			nodetest.Check(t, j.each(j.sets, j.ensure))
			for _, s := range j.sets[1:] {
				trusted := j.has(s, layerindex.Trusted)
				if s.used[layerNumber].built != want.built || trusted != want.trustedAtOnce || !trusted && !j.has(s, s.scope) {
					t.Errorf("%s: built %v, trusted %v", s.x.Node.Name, s.used[layerNumber].built, trusted)
				}
			}
			nodetest.Check(t, j.each(j.sets, func(s *Set, ctx context.Context) error { return s.VerifyLayer(ctx, layerNumber) }))
			nodetest.Check(t, j.each(j.sets, j.confirm))
			for _, s := range j.sets {
				if !j.has(s, layerindex.Trusted) {
					t.Errorf("%s has no trusted index in the end", s.x.Node.Name)
				}
			}
		})
	}
}

// Slow nodes are no indexers, so the plan names no second one.
func TestSlowNodesConfirmTheOnlyIndexer(t *testing.T) {
	j := newJob(t, TrustTwo, "a", "c")
	nodetest.Check(t, j.each(j.sets, j.ensure))
	nodetest.Check(t, j.each(j.sets, j.confirm))
	for _, s := range j.sets {
		if !j.has(s, layerindex.Trusted) {
			t.Errorf("%s has no trusted index", s.x.Node.Name)
		}
	}
}

func TestBuilderComputesFileDigests(t *testing.T) {
	j := newJob(t, TrustTwo)
	nodetest.Check(t, j.each(j.sets, j.ensure))
	for i, s := range j.sets {
		if has := s.x.store.HasDigests(j.registry.Image.Layers[0].Digest, layerindex.Trusted); has != (i == 0) {
			t.Errorf("node %d has file digests: %v", i, has)
		}
	}
}

func TestCachedIndexIsRelayed(t *testing.T) {
	j := newJob(t, TrustTwo)
	nodetest.Check(t, j.sets[0].x.store.Put(j.registry.Image.Layers[0], layerindex.Trusted, j.registry.Index))
	nodetest.Check(t, j.each(j.sets, j.ensure))
	for _, s := range j.sets {
		if s.used[layerNumber].built || s != j.sets[0] && !j.has(s, s.scope) {
			t.Errorf("%s built the index, or lacks it", s.x.Node.Name)
		}
	}
}

func TestBuilderOfAWrongIndexIsQuarantined(t *testing.T) {
	j := newJob(t, TrustTwo)
	l, builder, second := j.registry.Image.Layers[0], j.sets[0], j.sets[1]
	z, _, err := ztoc.Build(bytes.NewReader(bytes.ReplaceAll(j.registry.Layer, []byte("xxxx"), []byte("yyyy"))), ztoc.BuildOptions{})
	nodetest.Check(t, err)
	z.Blob = l.Digest
	wrong, err := ztoc.Pack(z)
	nodetest.Check(t, errors.Join(err, builder.x.store.Put(l, layerindex.Trusted, wrong)))
	nodetest.Check(t, j.each(j.sets, j.ensure))

	err = j.confirm(second, t.Context())
	if !errors.Is(err, ztoc.ErrMismatch) || !second.x.Node.Health.Is(builder.x.Node.Name, cluster.Quarantined) {
		t.Errorf("confirming it: %v", err)
	}
	if second.x.store.Get(l, layerindex.Trusted, second.scope) != nil {
		t.Error("the wrong index is still in use")
	}
}
