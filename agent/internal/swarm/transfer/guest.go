package transfer

import (
	"bytes"
	"context"
	"errors"
	"io"
	"sync"
	"sync/atomic"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/internal/swarm/authz"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/ranges"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// A guest reads from holders and earlier pulls, which are outside the job. They ignore an access token that its bearer
// has signed, so the job's resolver gets another one when it first needs it.
type guest struct {
	*members
	getToken     func(context.Context, peer.Host) []byte // see Job.Authorize
	registryDown *atomic.Bool

	authorizing await.Mutex
	token       atomic.Pointer[[]byte] // signed by another node
	clients     sync.Map               // visit → *ranges.Client
}

// A visit is what a guest says about itself.
type visit struct {
	pull      string // empty for a holder, which would wait for a plan that it is not part of
	rank      int
	withToken bool
}

func newGuest(m *members, resolver string, getToken func(context.Context, peer.Host) []byte, registryDown *atomic.Bool) *guest {
	g, p := &guest{members: m, getToken: getToken, registryDown: registryDown}, m.Plan
	if own := resolver == m.node.Name && bytes.Equal(p.Token, authz.TokenFor(p.Spec, p.Me)); p.Token != nil && !own {
		g.token.Store(&p.Token)
	}
	return g
}

// holder returns the source that open makes for a holder. Public layers need no token, so it is obtained on denial.
func (g *guest) holder(h peer.Host, open func(*ranges.Client) ranges.Source) ranges.Source {
	if g.Plan.Host(h.Name) >= 0 {
		return open(g.client)
	}
	return ranges.Source{Peer: h.Name, Open: func(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
		v := visit{withToken: g.token.Load() != nil}
		body, err := open(g.clientFor(v)).Open(ctx, d, r)
		if errors.Is(err, peer.ErrDenied) && !v.withToken && !g.registryDown.Load() && g.authorize(h) {
			v.withToken = true
			return open(g.clientFor(v)).Open(ctx, d, r)
		}
		return body, err
	}}
}

// cached is ranges.Client.Known for a holder.
func (g *guest) cached(h peer.Host) ranges.Source {
	return g.holder(h, func(c *ranges.Client) ranges.Source { return c.Known(h) })
}

// pull returns a source for an earlier pull. Its layers are not verified yet, so they are never public, and the caller
// must wrap the source with authorized.
func (g *guest) pull(p cluster.Pull, background bool) ranges.Source {
	v := visit{pull: p.ID, withToken: true}
	if background {
		v.rank = backgroundRank
	}
	return ranges.Source{Peer: p.Node.Name, Open: func(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
		if fetch.Priority(ctx) == ztoc.Demand {
			return g.clientFor(v).Proxy(p.Node, g.node.Timeouts().Proxy(0)).Open(ctx, d, r)
		}
		return g.clientFor(v).ProxyStream(ctx, p.Node, d, r)
	}}
}

// authorized wraps source so that opening it first gets an access token from the peer h, unless this node already has a token.
func (g *guest) authorized(h peer.Host, source ranges.Source) ranges.Source {
	return ranges.Source{Peer: source.Peer, Open: func(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
		if !g.authorize(h) {
			return nil, peer.ErrDenied
		}
		return source.Open(ctx, d, r)
	}}
}

// authorize reports whether there is a token, after asking a node for one if necessary.
func (g *guest) authorize(h peer.Host) bool {
	g.authorizing.Lock()
	defer g.authorizing.Unlock()
	if g.token.Load() == nil && !g.client.Health.Is(h.Name, cluster.NoToken) {
		if token := g.getToken(g.ctx, h); token != nil {
			g.token.Store(&token)
		} else {
			g.client.Health.Mark(h.Name, cluster.NoToken)
			g.log.Info("cannot read from a node outside the job without an access token", "host", h.Name)
		}
	}
	return g.token.Load() != nil
}

func (g *guest) clientFor(v visit) *ranges.Client {
	hello := peer.Hello{Plan: v.pull, Rank: v.rank, Priority: ztoc.Prefetch}
	if v.withToken {
		hello.Grant = *g.token.Load()
	}
	c, _ := g.clients.LoadOrStore(v, &ranges.Client{Node: g.node, Hello: hello, Health: g.client.Health, Progress: g.Progress})
	return c.(*ranges.Client)
}
