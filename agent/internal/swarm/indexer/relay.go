package indexer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

const relayFanOut = 4

// indexRPC is peer.Ztoc with time for the build.
var indexRPC = peer.Question[peer.ZtocAsk, peer.ZtocAnswer]{Name: peer.Ztoc.Name, Timeout: 30 * time.Minute}

// askRelays calls ask for the nodes between this one and a builder, nearest first, until one succeeds. Each waits for
// those above it, so if one is overdue the rest are not tried.
func (s *Set) askRelays(ctx context.Context, n, builder int, grace time.Duration, ask func(context.Context, int) error) error {
	var path []int
	size := len(s.plan.Nodes)
	for at := (s.plan.Me - builder + size) % size; at > 0; {
		at = (at - 1) / relayFanOut
		path = append(path, (builder+at)%size)
	}
	var errs error
	for k, i := range path {
		if i != builder && s.session.Is(i, cluster.Excluded) || s.session.Is(i, cluster.Quarantined) {
			continue
		}
		call, cancel := context.WithCancelCause(ctx)
		var watchdog sync.WaitGroup
		watchdog.Go(func() { cancel(s.awaitOverdue(call, i, n, grace+time.Duration(len(path)-k-1)*time.Second)) })
		err := ask(call, i)
		if errors.Is(err, peer.ErrNotHere) && call.Err() == nil && s.session.SendPlan(call, i) == nil {
			err = ask(call, i)
		}
		cancel(nil)
		watchdog.Wait()
		if err == nil || ctx.Err() != nil {
			return err
		}
		if errors.Is(context.Cause(call), errOverdue) {
			return errOverdue
		}
		errs = errors.Join(errs, err)
	}
	return errors.Join(errs, peer.ErrNotHere)
}

// ask requests the index of a layer, optionally from a builder other than not.
func (s *Set) ask(ctx context.Context, node int, layer ztoc.Digest, not string) (peer.ZtocAnswer, error) {
	q := peer.ZtocAsk{Layer: layer, Plan: s.plan.ID, Grant: s.session.Hello.Grant, Not: not}
	return cluster.Ask(ctx, s.x.Node, s.plan.Nodes[node], indexRPC, q)
}

func (s *Set) checkSignature(layer ztoc.Digest, a peer.ZtocAnswer) error {
	switch name, err := s.x.Node.Client.Signer(statement(layer, a.Ref.Digest), a.Signature); {
	case err != nil:
		return fmt.Errorf("index of layer %s: %w", layer, err)
	case name != a.Builder || s.plan.Host(name) < 0:
		return fmt.Errorf("index of layer %s: %w: built by %q, signed by %q", layer, peer.ErrDenied, a.Builder, name)
	case s.x.Node.Health.Is(name, cluster.Quarantined):
		return fmt.Errorf("index of layer %s: %w: its builder %s is in quarantine", layer, peer.ErrDenied, name)
	}
	return nil
}

// fetch downloads the index of layer n from a node, waiting until the index is built. The node may instead answer that the layer has
// no seek points.
func (s *Set) fetch(ctx context.Context, node, n int, l origin.Descriptor) error {
	a, err := s.ask(ctx, node, l.Digest, "")
	if err != nil {
		return err
	}
	if a.Ref.Digest == "" {
		s.used[n].set(peer.ZtocAnswer{Builder: a.Builder}, false, nil)
		return nil
	}
	if err := s.checkSignature(l.Digest, a); err != nil {
		return err
	}
	scope := s.scope
	if s.x.Trust == TrustBuilder {
		scope = layerindex.Trusted
	}
	err = s.adopt(l, a.Ref.Digest, scope, func() ([]byte, error) {
		limit := min(layerindex.MaxSize, l.Size+16<<20) // an index is usually 1 % of its layer, but a peer can claim any size
		return s.reader.Blob(ctx, a.Ref, limit, s.plan.Nodes[node])
	})
	if err == nil {
		err = s.share(n, a.Ref, func() []byte { return s.x.store.Get(l, layerindex.Trusted, scope) })
	}
	if err == nil {
		s.used[n].set(a, false, nil)
	}
	return err
}

// findLayer returns the Set and the number of a layer that a peer asks about.
func (x *Indexer) findLayer(ctx context.Context, plan string, layer ztoc.Digest) (*Set, int, error) {
	found, _ := x.sets.Load(x.Transfers.Await(ctx, plan))
	s, ok := found.(*Set)
	if !ok || !s.plan.IsLayer(s.plan.Number(layer)) {
		return nil, 0, peer.ErrNotHere
	}
	return s, s.plan.Number(layer), nil
}

func (x *Indexer) handleIndex(ctx context.Context, _ string, q peer.ZtocAsk) (none peer.ZtocAnswer, _ error) {
	s, n, err := x.findLayer(ctx, q.Plan, q.Layer)
	if err != nil {
		return none, err
	}
	a, err := s.wait(ctx, s.used[n])
	if err == nil && q.Not != "" && a.Builder == q.Not {
		a, err = s.wait(ctx, s.second[n])
	}
	if err != nil || a.Builder != "" {
		return a, err
	}
	l := s.plan.Descriptor(n) // the index was already cached, so this node signs it
	ref, ok := x.store.Stat(l, layerindex.Trusted)
	if !ok {
		return none, peer.ErrNotHere
	}
	if err := s.share(n, ref, func() []byte { return x.store.Get(l, layerindex.Trusted) }); err != nil {
		return none, err
	}
	return x.sign(q.Layer, ref)
}

// wait blocks until a result is known, or the caller is better off asking elsewhere.
func (s *Set) wait(ctx context.Context, r *result) (peer.ZtocAnswer, error) {
	select {
	case <-r.done:
	case <-s.session.StoppedSeeding():
	case <-s.finished:
	case <-ctx.Done():
	}
	if !await.Closed(r.done) {
		return peer.ZtocAnswer{}, cmp.Or(context.Cause(ctx), peer.ErrNotHere)
	}
	return r.ZtocAnswer, r.err
}
