package transfer

import (
	"context"
	"errors"
	"io"
	"math"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/ranges"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// A router carries out the policy's choice of sources for what no parent stream delivers. It describes the node's
// state to the policy, and turns the answers into sources for the range reader.
type router struct {
	*members
	registry *registry
	seeding  *seeding
	guest    *guest
	ancestry func() map[int]cluster.Ancestry            // returns, for each layer, the downloads that other jobs started earlier
	holders  func() map[ztoc.Digest]cluster.BlobHolders // looked up once
	local    func(pull string) ranges.Source            // returns a source that reads from an earlier pull on this node
	relays   *relays
	selector *selector
	request  func() resolve.Request
	idle     func() bool // see Job.Background

	suspect     sync.Map // digests of layers that had corrupt data, and no longer come from outside the job
	plansSent   sync.Map // see withPlan
	turn        atomic.Uint32
	busyPeers   sync.Map    // by digest; see Session.BusyPeer
	startedLate atomic.Bool // backup seeds have already fetched part of this node's share
}

// A flight is one request of the chain.
type flight struct {
	io.ReadCloser
	urgent atomic.Bool // a reader is waiting for these bytes
}

// RangeIgnored implements fetch.RangeIgnorer.
func (f *flight) RangeIgnored() bool { return fetch.RangeIgnored(f.ReadCloser) }

// WakeAt implements fetch.Sleeper. It is not passed on to the socket: the kernel would buffer that much on each
// connection, and those bytes would still arrive while prefetch is throttled.
func (f *flight) WakeAt(n int) { f.urgent.Store(n == 1) }

// openLayer opens a range of layer n for the chain.
func (t *router) openLayer(ctx context.Context, n int, r ztoc.Range) (io.ReadCloser, error) {
	f, d := &flight{}, t.Plan.Spec.Blobs[n].Digest
	body, err := t.client.Open(ctx, ranges.Request{
		Digest: d, Range: r,
		Sources: func(r ztoc.Range) []ranges.Source { return t.layerSources(ctx, n, r, f) },
		Fallback: func(r ztoc.Range) []ranges.Source {
			o := outside{holders: t.holders()[d]}
			return t.sources(t.view(ctx).Fallback(t.Plan.TreeAt(n, r.Start), len(o.holders.Best()), t.resolvers(n)), o)
		},
	})
	if err != nil {
		return nil, err
	}
	f.ReadCloser = body
	if t.seeding.delegates(ctx) {
		t.seeding.advance()
	}
	return f, nil
}

// view describes this node to the policy, for a request with ctx's priority.
func (t *router) view(ctx context.Context) policy.Node {
	return policy.Node{
		Plan: t.Plan.Plan, Me: t.Plan.Me, Excluded: t.excluded, Random: rand.Int(),
		Unresponsive: func(i int) bool { return t.Is(i, cluster.Unresponsive) },
		Seed:         t.Plan.IsSeed, RegistryDown: t.registry.down.Load(), StartedLate: t.startedLate.Load(),
		Delegating: t.seeding.delegates(ctx), Overdue: t.seeding.overdue(),
	}
}

// outside has what choices refer to, apart from the plan's nodes.
type outside struct {
	holders cluster.BlobHolders
	pulls   []cluster.Pull
	need    policy.Need
	flight  *flight
}

// layerSources lists where to get a range of layer n.
func (t *router) layerSources(ctx context.Context, n int, r ztoc.Range, f *flight) []ranges.Source {
	b, ancestry := t.Plan.Spec.Blobs[n], t.ancestry()[n]
	o := outside{holders: t.holders()[b.Digest], pulls: ancestry.Earlier, flight: f, need: policy.Need{
		Bytes: r.Len(), Demand: fetch.Priority(ctx) == ztoc.Demand, Startup: inStartupSet(b, r),
	}}
	l := policy.Layer{Resolvers: t.resolvers(n), Position: ancestry.Position, Turn: t.Plan.Me + int(t.turn.Add(1)%math.MaxInt16)}
	_, l.Suspect = t.suspect.Load(b.Digest)
	now, need := time.Now(), t.current(o.need)
	for _, h := range o.holders.Best() {
		state := t.holderState(h, o.need)
		l.Holders = append(l.Holders, state)
		t.noteIfBusy(b.Digest, holderRoute(h, o.need))
		if state.Rate.Below(now, need.OfHolder()) {
			t.busyPeers.Store(b.Digest, h.Name)
		}
	}
	for _, p := range o.pulls {
		l.Pulls = append(l.Pulls, t.pullState(p, o))
		t.noteIfBusy(b.Digest, pullRoute(p, o.need))
	}
	return t.sources(t.view(ctx).Sources(now, t.Plan.TreeAt(n, r.Start), l, need), o)
}

// resolvers lists the job's nodes that had data of layer n before the plan began.
func (t *router) resolvers(n int) []int {
	switch b := t.Plan.Spec.Blobs[n]; {
	case t.request().File() != "": // the resolver has read the metadata of a squashfs, and all of an archive
		return t.named(t.Plan.Resolvers)
	case t.Plan.Spec.IsDonor(n):
		return t.selector.current().holders[n]
	case b.Size < image.WholeBelow && b.Ztoc != "": // the resolver pulled it, unless the image came with an index
		return t.named(t.Plan.Resolvers[:1])
	}
	return nil
}

// current fills in the parts of a need that change during a response.
func (t *router) current(need policy.Need) policy.Need {
	need.Background, need.RegistryRate = t.idle(), t.registry.link.Rate(need.Bytes)
	need.OfFile = t.Plan.Spec.Blobs[t.Plan.Layers[0]].Digest.IsIdentity()
	return need
}

// anyPeer lists the job's nodes that may have a range of layer n.
func (t *router) anyPeer(ctx context.Context, n int, r ztoc.Range) []ranges.Source {
	return t.sources(t.view(ctx).AnyPeer(t.Plan.TreeAt(n, r.Start)), outside{})
}

// ancestors lists where to get a range that a reader is waiting for.
func (t *router) ancestors(ctx context.Context, tree int) []ranges.Source {
	if t.seeding.abandoned.Load() {
		return nil
	}
	return t.sources(t.view(ctx).Ancestors(tree), outside{})
}

func (t *router) sources(choices []policy.Choice, o outside) (list []ranges.Source) {
	for _, c := range choices {
		list = append(list, t.source(c, o))
	}
	return list
}

func (t *router) source(c policy.Choice, o outside) ranges.Source {
	switch c.Kind {
	case policy.Cached:
		return t.cached(c.Index)[0]
	case policy.Seed:
		if !t.Plan.IsSeed { // there is no other source to turn to
			return t.client.Proxy(t.Plan.Nodes[c.Index], t.node.Timeouts().Proxy(0))
		}
		return t.client.Proxy(t.Plan.Nodes[c.Index], t.node.Timeout)
	case policy.Ancestor:
		proxy := t.withPlan(c.Index, t.client.Proxy(t.Plan.Nodes[c.Index], t.node.Timeouts().Proxy(c.Hops)))
		if c.Hops == 0 {
			return proxy
		}
		return t.relays.limit(proxy)
	case policy.Resolver:
		return t.known(c.Index)[0]
	case policy.Holder:
		return t.holder(o.holders.Best()[c.Index], o.need)
	case policy.CachedHolder:
		return t.guest.cached(o.holders.Best()[c.Index])
	case policy.Pull:
		return timed(t.pull(o.pulls[c.Index], o.need), &t.Progress.Following)
	}
	return t.registry.source(o.flight)
}

// withPlan sends the plan to a node of the job that refuses a read, once, and repeats the read. Otherwise every reader would fetch
// the share of a late seed from the registry.
func (t *router) withPlan(node int, source ranges.Source) ranges.Source {
	return ranges.Source{Peer: source.Peer, Open: func(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
		began := time.Now()
		body, err := source.Open(ctx, d, r)
		if !errors.Is(err, peer.ErrNotHere) {
			return body, err
		}
		send, _ := t.plansSent.LoadOrStore(node, await.OnceValues(func() (time.Time, error) {
			err := t.SendPlan(t.ctx, node)
			return time.Now(), err
		}))
		sentAt, sendErr := send.(func() (time.Time, error))()
		if sendErr != nil || sentAt.Before(began) {
			return nil, err
		}
		return source.Open(ctx, d, r)
	}}
}
