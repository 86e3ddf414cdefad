package transfer

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"io"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/authz"
	"github.com/muster-hpc/muster/agent/internal/await"
	"github.com/muster-hpc/muster/agent/internal/blob"
	"github.com/muster-hpc/muster/agent/internal/cluster"
	"github.com/muster-hpc/muster/agent/internal/progress"
	"github.com/muster-hpc/muster/agent/internal/ranges"
	"github.com/muster-hpc/muster/agent/internal/resolve"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// sharedUnit is the minimum size of an on-demand registry request while other nodes fetch the image too.
const sharedUnit = 64 << 10

// A Job is what a Session needs to know about its staging operation.
type Job struct {
	Plan       *resolve.Plan
	Progress   *progress.Tracker
	Accepted   bool                   // see authz.NewJob
	Request    func() resolve.Request // may change: a plan can arrive before the user's credentials
	Background func() bool            // whether tasks run on this node and nobody is waiting for the operation
	Regenerate func(context.Context, resolve.Request, ztoc.Digest) ([]byte, error)
	Authorize  func(context.Context, peer.Host) []byte // gets an access token with the help of an outside node; nil: none
}

// A Session transfers the blobs of one plan. Nodes and blobs are numbered as in the plan.
type Session struct {
	Job
	Blobs  []*blob.Handle
	Access *authz.Job
	Hello  peer.Hello // identifies this node and the job to peers

	svc        *Service
	node       *cluster.Node
	log        *slog.Logger
	ctx        context.Context
	background await.Group

	chain    *fetch.Chain // merges, prioritizes and retries requests; reads through client
	client   *ranges.Client
	registry *registry
	holders  func() map[ztoc.Digest][]peer.Host // looked up once
	pieces   pieceSources
	repairs  []*repair // by blob
	seeding  seeding
	misses   *misses
	follower *follower
	guest    *guest
	pullID   string
	suspect  sync.Map // digests of layers that had corrupt data, and no longer come from outside the job

	holderRates sync.Map // route → *rateMeter
	holderTurn  atomic.Uint32

	downloading atomic.Bool
	startedLate atomic.Bool // backup seeds have already fetched part of this node's share
	abandoned   atomic.Bool
}

// NewSession opens a plan's blobs and stores those that this node generated. The session's work ends with ctx.
func (v *Service) NewSession(ctx context.Context, j Job, generated resolve.Generated) (*Session, error) {
	p := j.Plan
	s := &Session{Job: j, svc: v, node: v.Node, log: v.Node.Log.With("job", p.Spec.Job), ctx: ctx}
	for n, b := range p.Spec.Blobs {
		if err := s.openBlob(n, generated[b.Digest]); err != nil {
			s.closeBlobs()
			return nil, err
		}
	}
	s.Hello = peer.Hello{Plan: p.ID, Rank: p.Me, Priority: ztoc.Prefetch, Grant: p.Token}
	s.client = &ranges.Client{Node: v.Node, Hello: s.Hello, Health: v.Node.Health.Scope(), Progress: j.Progress}
	s.registry, s.misses = &registry{s: s, link: v.link(authz.RegistryOf(p.Spec.Image))}, newMisses()
	s.holders = sync.OnceValue(func() map[ztoc.Digest][]peer.Host { return v.Node.Holders(ctx, p.Digests...) })
	s.pieces = pieceSources{from: map[planner.Piece]int{}, partial: map[planner.Piece]int64{}}
	s.seeding = seeding{stopped: make(chan struct{}), reports: map[int]bool{}}
	s.Access = v.Authz.NewJob(ctx, p.Spec, s.Blobs, j.Accepted, func() authz.Client {
		return authz.Client{Origin: originFunc(s.registry.sample), Anonymous: j.Request().Anonymous()}
	})
	s.follower, s.guest, s.pullID = newFollower(s), newGuest(s), pullPrefix+rand.Text()
	o := fetch.Options{
		Store: v.Cache, Origin: chainOrigin{s}, Patience: v.RetryFor,
		Requests:    max(2, v.Requests),     // one is reserved for misses
		MaxPrefetch: 2 * planner.DefaultRun, // a run is one request, and may be longer than average
		Temporary: func(err error) bool {
			return !errors.Is(err, origin.ErrUnauthorized) && !errors.Is(err, origin.ErrNotFound) &&
				!errors.Is(err, origin.ErrFileChanged)
		},
	}
	if len(p.Nodes) > 1 {
		o.Shared, o.Unit = true, sharedUnit
	}
	s.chain = fetch.New(o)
	return s, nil
}

type originFunc func(context.Context, ztoc.Digest, ztoc.Range) (io.ReadCloser, error)

func (f originFunc) Blob(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
	return f(ctx, d, r)
}

func (s *Session) openBlob(n int, content []byte) error {
	b := s.Plan.Spec.Blobs[n]
	h, err := s.svc.Cache.Open(b.BlobRef)
	if err != nil {
		return err
	}
	s.Blobs, s.repairs = append(s.Blobs, h), append(s.repairs, &repair{s: s, n: n, blob: h})
	if b.Kind == planner.Meta && b.Size <= image.MaxResolved {
		if cached, err := h.Bytes(h.Whole()); err == nil && ztoc.DigestOf(cached) != b.Digest {
			h.Drop(h.Whole()) // probably an earlier job's placeholder for a lost profile: see regenerate
		}
	}
	if content == nil {
		return nil
	}
	return h.WriteAt(content, 0)
}

func (s *Session) closeBlobs() {
	for _, h := range s.Blobs {
		_ = h.Close()
	}
}

// Register takes the session's leases and makes it visible to peers. Flush the Authorizer before downloading.
func (s *Session) Register(generated resolve.Generated) {
	s.Access.Begin(generated)
	s.Progress.Cached.Add(s.Present())
	s.Progress.FromRegistry.Add(s.Plan.FileBytes) // resolving a file is what cached it
	s.Progress.Cached.Store(max(0, s.Progress.Cached.Load()-s.Plan.FileBytes))
	s.svc.mu.Lock()
	defer s.svc.mu.Unlock()
	s.svc.sessions[s.Plan.ID], s.svc.pulls[s.pullID] = s, s
	s.svc.added.Notify()
	if !s.Complete() { // later pulls must find this one even if it fetches nothing yet
		s.background.Go(func() { s.follower.ancestry() })
	}
}

// Unregister undoes Register.
func (s *Session) Unregister() {
	s.Access.End()
	s.svc.mu.Lock()
	defer s.svc.mu.Unlock()
	delete(s.svc.pulls, s.pullID)
	if s.svc.sessions[s.Plan.ID] == s {
		delete(s.svc.sessions, s.Plan.ID)
	}
}

// Close releases the blobs. The session's context must have ended.
func (s *Session) Close() {
	s.Unregister()
	s.background.Close()
	s.Access.Close()
	_ = s.chain.Close()
	s.closeBlobs()
}

// Complete reports whether all layers are cached.
func (s *Session) Complete() bool {
	return !slices.ContainsFunc(s.Plan.Layers, func(n int) bool { return !s.Blobs[n].Complete() })
}

// Present returns the cached bytes of all layers.
func (s *Session) Present() (bytes int64) {
	for _, n := range s.Plan.Layers {
		bytes += s.Blobs[n].Present()
	}
	return bytes
}

// inStartupSet reports whether most of r belongs to the startup working set.
func (s *Session) inStartupSet(n int, r ztoc.Range) bool {
	in, _ := split([]ztoc.Range{r}, s.Plan.Spec.Blobs[n].First)
	var bytes int64
	for _, part := range in {
		bytes += part.Len()
	}
	return 2*bytes > r.Len()
}

// AwaitStartupSet waits until the startup working set is cached.
func (s *Session) AwaitStartupSet(ctx context.Context) error {
	for n, b := range s.Plan.Spec.Blobs {
		for _, r := range b.First {
			if err := s.Blobs[n].Wait(ctx, r); err != nil {
				return err
			}
		}
	}
	return nil
}

// SendPlan starts the job on a node that does not know it yet.
func (s *Session) SendPlan(ctx context.Context, node int) error {
	_, err := cluster.Ask(ctx, s.node, s.Plan.Nodes[node], peer.Begin, s.Plan.Encoded)
	return err
}

func (s *Session) resolver() string { return cmp.Or(s.Access.Signer, s.Plan.Resolvers[0]) }

// Is reports whether a node is avoided for any of the reasons.
func (s *Session) Is(node int, reasons ...cluster.Reason) bool {
	return s.client.Health.Is(s.Plan.Nodes[node].Name, reasons...)
}

// usable filters out this node and the excluded ones.
func (s *Session) usable(nodes []int) []int {
	return slices.DeleteFunc(nodes, func(i int) bool { return i == s.Plan.Me || s.Is(i, cluster.Excluded) })
}

// exclude stops waiting for a node for the rest of the job, and reports whether that is new.
func (s *Session) exclude(node int, why string, waited time.Duration) bool {
	name := s.Plan.Nodes[node].Name
	if !s.client.Health.Mark(name, cluster.Excluded) {
		return false
	}
	s.log.Warn("excluding a peer for the rest of the job", "host", name, "why", why, "waited", waited)
	s.node.Log.Excluded.Inc()
	s.Progress.Update(func(st *control.HostState) {
		st.Late = append(st.Late, control.LatePeer{Host: name, Why: why, Waited: waited})
	})
	return true
}

// notify sends a notification without waiting for responses.
func (s *Session) notify(n peer.Note, nodes ...int) {
	n.Plan = s.Plan.ID
	for _, i := range nodes {
		if i != s.Plan.Me {
			s.background.Go(func() { _, _ = cluster.Call(s.ctx, s.node, s.Plan.Nodes[i], peer.Tell, n) })
		}
	}
}
