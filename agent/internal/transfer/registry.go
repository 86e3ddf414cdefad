package transfer

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/internal/authz"
	"github.com/muster-hpc/muster/agent/internal/await"
	"github.com/muster-hpc/muster/agent/internal/backoff"
	"github.com/muster-hpc/muster/agent/internal/ranges"
	"github.com/muster-hpc/muster/agent/internal/resolve"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// defaultPause applies to a 429 without Retry-After.
const defaultPause = 2 * time.Second

// A registry is a session's connection to the upstream registry.
type registry struct {
	s        *Session
	down     atomic.Bool // a request failed, and nothing has arrived since
	throttle throttle
	link     *fetch.Link

	mu     sync.Mutex
	repo   origin.Repository
	secret map[string]string // that repo was opened with
	gid    uint32            // likewise; an announcement may not know it
}

// link returns the estimate for a registry, which jobs share for an hour.
func (v *Service) link(host string) *fetch.Link {
	l, ok := v.links.Get(host)
	if !ok {
		l = new(fetch.Link)
		v.links.Put(host, l, time.Hour)
	}
	return l
}

// Repository opens the job's repository with the user's current credentials.
func (s *Session) Repository() (origin.Repository, error) {
	g, q, pinned := s.registry, s.Request(), s.Plan.Spec.Image
	if !resolve.Pins(pinned, q.Image) {
		return nil, fmt.Errorf("image %s: %w: the job's resolver reported %s", q.Image, ztoc.ErrMismatch, pinned)
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.repo == nil || !maps.Equal(g.secret, q.Secret) || g.gid != q.GID {
		repo, err := s.openRepository(q)
		if err != nil {
			return nil, err
		}
		g.repo, g.secret, g.gid = repo, q.Secret, q.GID
	}
	return g.repo, nil
}

func (g *registry) key() backoff.Key {
	secrets := slices.Sorted(maps.Values(g.s.Request().Secret))
	return backoff.KeyOf(authz.RegistryOf(g.s.Plan.Spec.Image), strings.Join(secrets, "\n"))
}

// rateLimited makes this node and all seeds of the job back off.
func (g *registry) rateLimited(d time.Duration) {
	if d = cmp.Or(max(d, 0), defaultPause); g.s.svc.Backoff.Pause(g.key(), d) {
		g.s.notify(peer.Note{Kind: peer.NoteQuiet, For: d}, g.s.Plan.Seeds()...)
	}
}

func (g *registry) get(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
	repo, err := g.s.Repository()
	if err != nil {
		return nil, err
	}
	g.s.Progress.RegistryRequests.Add(1)
	return repo.Blob(ctx, d, r)
}

// source returns the registry as a source for a flight, or with nil for bytes that do not go into the cache directly.
func (g *registry) source(f *flight) ranges.Source {
	s := g.s
	return ranges.Source{Open: func(ctx context.Context, d ztoc.Digest, r ztoc.Range) (_ io.ReadCloser, err error) {
		if s.seeding.delegates(ctx) && s.seeding.overdue() {
			s.seeding.resumed.Store(true)
		}
		if err := s.svc.Backoff.Wait(ctx, g.key()); err != nil {
			return nil, err
		}
		b := &registryBody{s: s, ctx: ctx, flight: f, n: s.Plan.Number(d), left: r, recorded: r.Start, release: func() {}}
		if fetch.Priority(ctx) == ztoc.Demand {
			b.release = g.throttle.request(s.ctx, func(ctx context.Context) { s.background.Go(func() { g.throttleSeeds(ctx) }) })
		}
		began := time.Now()
		b.body, err = g.get(origin.OnQuiet(ctx, g.rateLimited), d, r)
		if b.observe(began, err); err != nil {
			b.release()
			return nil, err
		}
		b.size, b.responded = r.Len(), time.Now()
		g.link.Responded(b.responded.Sub(began))
		return b, nil
	}}
}

// throttleSeeds holds back all seeds' prefetch until ctx ends.
func (g *registry) throttleSeeds(ctx context.Context) {
	if g.link.RoundTrip() >= ztoc.PieceSize { // a miss costs mostly latency, which an idle link does not shorten
		return
	}
	hold := func(d time.Duration) {
		g.throttle.hold(d)
		g.s.notify(peer.Note{Kind: peer.NoteReader, For: d}, g.s.Plan.Seeds()...)
	}
	for hold(throttleTTL); await.Sleep(ctx, throttleTTL/2) == nil; {
		hold(throttleTTL)
	}
	hold(0)
}

// A registryBody throttles a response and records which pieces it delivers.
type registryBody struct {
	s        *Session
	ctx      context.Context
	body     io.ReadCloser
	flight   *flight // may be nil
	n        int
	left     ztoc.Range
	recorded int64 // pieces up to this offset
	release  func()

	size      int64
	responded time.Time
}

func (b *registryBody) observe(began time.Time, err error) {
	b.s.Progress.RegistryWait.Add(int64(time.Since(began)))
	if err != nil && err != io.EOF && !b.left.Empty() && b.ctx.Err() == nil {
		b.s.registry.down.Store(true)
	}
}

func (b *registryBody) Read(p []byte) (int, error) {
	s := b.s
	if s.seeding.delegates(b.ctx) {
		return 0, errors.New("this node has stopped seeding")
	}
	if b.flight != nil && fetch.Priority(b.ctx) == ztoc.Prefetch {
		s.registry.throttle.wait(b.ctx, &b.flight.urgent)
	}
	began := time.Now()
	n, err := b.body.Read(p)
	if b.left.Start += int64(n); n > 0 {
		s.registry.down.Store(false)
		if b.left.Empty() {
			s.registry.link.Transferred(b.size, time.Since(b.responded))
		}
	}
	b.observe(began, err)
	for b.flight != nil && b.recorded < b.left.Start {
		x := s.Plan.PieceAt(b.n, b.recorded)
		_, piece := s.Plan.Range(x)
		end := min(piece.End, b.left.End)
		if end > b.left.Start {
			break
		}
		s.pieces.fromRegistry(x, end-b.recorded, piece.Len())
		b.recorded = end
	}
	return n, err
}

// RangeIgnored implements fetch.RangeIgnorer.
func (b *registryBody) RangeIgnored() bool { return fetch.RangeIgnored(b.body) }

func (b *registryBody) Close() error {
	b.release()
	return b.body.Close()
}

// sampleRPC makes a seed read from the registry for the access check of a node that cannot reach it.
var sampleRPC = peer.Question[sampleRequest, []byte]{Name: "Show", MaxAnswer: 2 * maxProxied}

type sampleRequest struct {
	Plan  string     `json:"plan"`
	Blob  int        `json:"blob"`
	Range ztoc.Range `json:"range"`
}

// sample reads from the registry itself, directly or through a seed, and never from a cache. It waits out an outage like
// any other read, and repeats the same range so that a registry cannot choose its samples.
func (g *registry) sample(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
	for deadline := time.Now().Add(g.s.svc.RetryFor); ; {
		p, err := g.sampleOnce(ctx, d, r)
		if err == nil {
			return io.NopCloser(bytes.NewReader(p)), nil
		}
		if authz.Refused(err) || time.Now().After(deadline) || await.Sleep(ctx, time.Second) != nil {
			return nil, err
		}
	}
}

func (g *registry) sampleOnce(ctx context.Context, d ztoc.Digest, r ztoc.Range) (p []byte, err error) {
	s := g.s
	if s.node.IsSeed() {
		return authz.ReadSample(origin.OnQuiet(ctx, g.rateLimited), originFunc(g.get), d, r)
	}
	q, err := sampleRequest{s.Plan.ID, s.Plan.Number(d), r}, peer.ErrNotHere
	for _, i := range s.usable(s.Plan.Seeds()) {
		if p, err = peer.Ask(ctx, s.node.Client, s.Plan.Nodes[i], sampleRPC, q); err != nil {
			continue
		}
		if int64(len(p)) == r.Len() {
			return p, nil
		}
		return nil, fmt.Errorf("%w: the registry refused node %s", origin.ErrUnauthorized, s.Plan.Nodes[i].Name)
	}
	return nil, err
}

// handleSample answers with no bytes if the registry refuses, and with an error if it cannot be asked.
func (v *Service) handleSample(ctx context.Context, from string, q sampleRequest) ([]byte, error) {
	s, _ := v.find(q.Plan)
	if s == nil || !v.Node.IsSeed() {
		return nil, peer.ErrNotHere
	}
	if s.Plan.Host(from) < 0 || !s.mayProxy(q.Blob, q.Range) {
		return nil, peer.ErrDenied
	}
	p, err := s.registry.sampleOnce(ctx, s.Blobs[q.Blob].Ref.Digest, q.Range)
	if authz.Refused(err) {
		return nil, nil
	}
	return p, err
}
