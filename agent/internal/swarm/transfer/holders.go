package transfer

import (
	"context"
	"errors"
	"io"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/ranges"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// Holders and earlier pulls are outside the job's trees, so no Referee compares them. They are measured instead, and
// left for the next source when they fall below the rate that the policy needs of them.

func holderRoute(h peer.Host, need policy.Need) cluster.Route {
	return cluster.Route{Peer: h.Name, Urgent: need.Urgent()}
}

func pullRoute(p cluster.Pull, need policy.Need) cluster.Route {
	return cluster.Route{Peer: p.Node.Name, Urgent: need.Demand, Pull: true}
}

// refusal is the mark of a peer that was too busy for a route.
func refusal(to cluster.Route) cluster.Reason {
	if to.Urgent {
		return cluster.NoUrgent
	}
	return cluster.NoPrefetch
}

func (t *router) noteIfBusy(layer ztoc.Digest, to cluster.Route) {
	if t.client.Health.Is(to.Peer, refusal(to)) {
		t.busyPeers.Store(layer, to.Peer)
	}
}

// BusyPeer returns a node outside the job that was too busy or too slow to send a layer, if the registry has sent more than the other layers
// explain. Otherwise it returns "".
func (s *Session) BusyPeer() (name string) {
	explained := s.Plan.Size / 10
	for _, n := range s.Plan.Layers {
		b := s.Plan.Spec.Blobs[n]
		if busy, ok := s.router.busyPeers.Load(b.Digest); ok {
			name = busy.(string)
		} else {
			explained += b.Size
		}
	}
	if s.Progress.FromRegistry.Load() <= explained {
		return ""
	}
	return name
}

func (t *router) state(to cluster.Route) policy.Outside {
	avoid := t.client.Health.Is(to.Peer, cluster.Unresponsive, cluster.Excluded, refusal(to))
	return policy.Outside{Rate: t.node.Measured.Rate(to), Avoid: avoid}
}

func (t *router) holderState(h peer.Host, need policy.Need) policy.Outside {
	return t.state(holderRoute(h, need))
}

func (t *router) pullState(p cluster.Pull, o outside) policy.Outside {
	switch {
	case p.Node.Name == t.node.Name:
		return policy.Outside{}
	case t.client.Health.Is(p.Node.Name, cluster.Quarantined):
		return policy.Outside{Avoid: true}
	}
	state := t.state(pullRoute(p, o.need))
	if slices.Contains(o.holders.Complete, p.Node) {
		// If the peer does have the whole layer, router.holder measures a more realistic transfer rate, which includes the peer's
		// throttling of background work. Its pull must not bypass that.
		holder := t.holderState(p.Node, o.need)
		state.Listed = true
		state.Avoid = state.Avoid || holder.Avoid || holder.Rate.Below(time.Now(), o.need.OfHolder())
	}
	return state
}

// holder returns a source that reads from the cache of peer h. If h denies a read, the source gets an access token and retries. The two
// attempts are timed separately, so that the wait for the token does not make h look slow.
func (t *router) holder(h peer.Host, need policy.Need) ranges.Source {
	return t.guest.holder(h, func(c *ranges.Client) ranges.Source {
		return t.metered(c.Holder(h, need.Urgent()), holderRoute(h, need), func() float64 { return t.current(need).OfHolder() })
	})
}

func (t *router) pull(p cluster.Pull, need policy.Need) ranges.Source {
	switch {
	case p.Node.Name == t.node.Name:
		return t.local(p.ID)
	case need.Demand: // not metered: the time is mostly the registry's
		return t.relays.limit(t.guest.authorized(p.Node, t.guest.pull(p, false)))
	}
	source := t.guest.pull(p, !need.Startup && t.idle())
	return t.guest.authorized(p.Node, t.metered(source, pullRoute(p, need), func() float64 { return t.current(need).OfPull() }))
}

func (t *router) metered(source ranges.Source, to cluster.Route, needed func() float64) ranges.Source {
	return ranges.Source{Peer: source.Peer, Open: func(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
		began := time.Now()
		body, err := source.Open(ctx, d, r)
		if errors.Is(err, peer.ErrBusy) {
			t.client.Health.Mark(to.Peer, refusal(to))
			t.noteIfBusy(d, to)
		}
		if err != nil {
			return nil, err
		}
		b := &meteredBody{ReadCloser: body, table: &t.node.Measured, route: to, needed: needed, waited: time.Since(began)}
		b.sending, _ = body.(ranges.Forwarded)
		return b, nil
	}}
}

// A meteredBody ends early when its peer turns out to be slow, so that another source delivers the rest.
type meteredBody struct {
	io.ReadCloser
	table   *cluster.Measurements
	route   cluster.Route
	needed  func() float64
	sending ranges.Forwarded // set if the peer waits for the bytes itself, which says nothing about its speed
	waited  time.Duration    // not yet counted
}

func (b *meteredBody) Read(p []byte) (int, error) {
	began := time.Now()
	n, err := b.ReadCloser.Read(p)
	waited := b.waited + time.Since(began)
	if b.sending != nil {
		waited = b.sending.SendTime()
	}
	b.waited = 0
	rate := b.table.Record(b.route, n, waited)
	if err == nil && n > 0 && rate.Below(time.Now(), b.needed()) {
		err = io.EOF
	}
	return n, err
}
