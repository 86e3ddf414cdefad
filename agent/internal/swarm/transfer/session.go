package transfer

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/swarm/authz"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/progress"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/panics"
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
	OnDemand   bool                   // no layer is downloaded before SelectExact
	Request    func() resolve.Request // may change: a plan can arrive before the user's credentials
	Background func() bool            // whether tasks run on this node and nobody is waiting for the operation
	Yields     func() bool            // whether to throttle the download because a program is starting
	Regenerate func(context.Context, resolve.Request, ztoc.Digest) ([]byte, error)
	Authorize  func(context.Context, peer.Host) []byte // gets an access token with the help of an outside node; nil: none
	Renew      func() bool                             // renews refused credentials, and reports whether to try again; may be nil
}

// A Session transfers the blobs of one plan. Nodes and blobs are numbered as in the plan.
type Session struct {
	*members                        // with the Plan and Progress of the Job
	Request  func() resolve.Request // see Job
	Blobs    []*blob.Handle
	Access   *authz.Job
	Hello    peer.Hello // identifies this node and the job to peers

	job    Job
	svc    *Service
	chain  *fetch.Chain // merges, prioritizes and retries requests; reads through router
	pullID string

	order    startupOrder
	selector *selector
	pieces   *pieceSources
	seeding  *seeding
	registry *registry
	follower *follower
	router   *router
	metadata *metadata
	misses   *misses
	repairs  []*repair // by blob

	opening await.Mutex // guards the rest
	repo    origin.Repository
	secret  map[string]string // that repo was opened with
	gid     uint32            // likewise; an announcement may not know it
}

// NewSession opens a plan's blobs and stores those that this node generated. The session's work ends with ctx.
func (v *Service) NewSession(ctx context.Context, j Job, generated resolve.Generated) (*Session, error) {
	p := j.Plan
	s := &Session{members: newMembers(ctx, v.Node, p, j.Progress), Request: j.Request, job: j, svc: v, pullID: pullPrefix + rand.Text()}
	for n, b := range p.Spec.Blobs {
		if err := s.openBlob(n, generated[b.Digest]); err != nil {
			s.closeBlobs()
			return nil, err
		}
	}
	s.Hello = s.client.Hello
	s.selector = newSelector(p, s.Blobs, j.OnDemand)
	s.pieces = newPieceSources()
	s.seeding = newSeeding(s.members, s.Blobs)
	s.registry = &registry{
		members: s.members, open: s.Repository, request: j.Request, backoff: v.Backoff, retryFor: v.RetryFor,
		seeding: s.seeding, pieces: s.pieces, link: v.Node.Measured.Link(authz.RegistryOf(p.Spec.Image)),
	}
	s.Access = v.Authz.NewJob(ctx, p.Spec, s.Blobs, j.Accepted, func() authz.Client {
		return authz.Client{Origin: originFunc(s.registry.sample), Anonymous: j.Request().Anonymous()}
	})
	s.follower = newFollower(s.members, s.Blobs, s.resolver(), s.pullID)
	s.router = &router{
		members: s.members, registry: s.registry, seeding: s.seeding, request: j.Request, idle: j.Background,
		guest:    newGuest(s.members, s.resolver(), j.Authorize, &s.registry.down),
		ancestry: s.follower.ancestry, local: v.localPull, relays: &v.relays, selector: s.selector,
		holders: await.OnceValue(func() map[ztoc.Digest]cluster.BlobHolders { return v.Node.HoldersOfBlobs(ctx, p.DigestsWithDonors()) }),
	}
	s.metadata = &metadata{
		members: s.members, blobs: s.Blobs, router: s.router, sources: s.pieces, resolver: s.resolver(),
		rebuild: s.regenerate,
	}
	s.chain = v.newChain(p, chainOrigin{s.router, s.metadata}, j.Renew)
	s.misses = newMisses(s.members, s.Blobs, s.chain, s.router)
	for n, h := range s.Blobs {
		s.repairs = append(s.repairs, &repair{
			members: s.members, n: n, blob: h, chain: s.chain, router: s.router, sources: s.pieces, badSpans: s.badSpans,
		})
	}
	return s, nil
}

// Background reports whether the session counts as background work, which the node throttles while tasks are running.
func (s *Session) Background() bool { return s.job.Background() }

func (v *Service) newChain(p *resolve.Plan, from chainOrigin, renew func() bool) *fetch.Chain {
	o := fetch.Options{
		Store: v.Cache, Origin: from, Patience: v.RetryFor,
		Requests:    max(2, v.Requests),     // one is reserved for misses
		MaxPrefetch: 2 * planner.DefaultRun, // a run is one request, and may be longer than average
		Temporary: func(err error) bool {
			if errors.Is(err, origin.ErrUnauthorized) {
				return renew != nil && renew() && !errors.Is(err, errNoDonor)
			}
			return !errors.Is(err, origin.ErrNotFound) && !errors.Is(err, origin.ErrFileChanged) &&
				!errors.Is(err, errNoDonor) && !errors.Is(err, panics.ErrPanic)
		},
	}
	if len(p.Nodes) > 1 {
		o.Shared, o.Unit = true, sharedUnit
	}
	return fetch.New(o)
}

// A chainOrigin is the chain's way to a range that is not cached.
type chainOrigin struct {
	layers   *router
	metadata *metadata
}

// Reject implements fetch.Rejecter. Data from outside the job cannot be traced, and asking the same node again would
// turn its fault into a read error here.
func (o chainOrigin) Reject(d ztoc.Digest, _ ztoc.Range, _ error) {
	o.layers.suspect.Store(d, true)
	o.layers.registry.bypassCache(d)
}

// Blob implements fetch.Origin.
func (o chainOrigin) Blob(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
	p := o.layers.Plan
	n, open := p.Number(d), o.metadata.open
	if n < 0 {
		return nil, fmt.Errorf("blob %s is not part of image %s", d, p.Spec.Image)
	}
	if p.IsLayer(n) {
		open = o.layers.openLayer
	}
	body, err := open(ctx, n, r)
	if err != nil && ctx.Err() == nil && p.IsForReuse(n) {
		return nil, fmt.Errorf("%w: %v", errNoDonor, err)
	}
	return body, err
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
	s.Blobs = append(s.Blobs, h)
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

// Restore stores the generated blobs again that have been evicted since NewSession. Resolving the image again would not bring them
// back if the cached indexes that they were made from have gone too.
func (s *Session) Restore(generated resolve.Generated) error {
	for _, h := range s.Blobs {
		if content := generated[h.Ref.Digest]; content != nil && !h.Complete() {
			if err := h.WriteAt(content, 0); err != nil {
				return err
			}
		}
	}
	return nil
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
	s.Progress.FromRegistry.Add(s.Plan.OriginBytes) // resolving is what cached them
	s.Progress.RegistryRequests.Add(s.Plan.OriginRequests)
	s.Progress.FromPeers.Add(s.Plan.PeerBytes)
	s.Progress.Cached.Store(max(0, s.Progress.Cached.Load()-s.Plan.OriginBytes-s.Plan.PeerBytes))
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

// Metadata waits for a blob that is not a layer and returns its verified content.
func (s *Session) Metadata(ctx context.Context, n int) ([]byte, error) {
	return s.metadata.content(ctx, n)
}

// Complete reports whether all layers are cached.
func (s *Session) Complete() bool {
	return !slices.ContainsFunc(s.Plan.Layers, func(n int) bool { return !s.Blobs[n].Complete() })
}

// Downloading reports whether a download of the whole plan is running.
func (s *Session) Downloading() bool { return s.misses.downloading.Load() }

// Present returns the cached bytes of all layers.
func (s *Session) Present() (bytes int64) {
	for _, n := range s.Plan.Layers {
		bytes += s.Blobs[n].Present()
	}
	return bytes
}

func (s *Session) resolver() string { return cmp.Or(s.Access.Signer, s.Plan.Resolvers[0]) }

// StoppedSeeding is closed when other nodes have taken over this node's work.
func (s *Session) StoppedSeeding() <-chan struct{} { return s.seeding.stopped }

// Abandon tells waiting peers that no more pieces will come from this node.
func (s *Session) Abandon() { s.seeding.abandon() }

// Repository opens the job's repository with the user's current credentials.
func (s *Session) Repository() (origin.Repository, error) {
	q, pinned := s.Request(), s.Plan.Spec.Image
	if !resolve.Pins(pinned, q.Image) {
		return nil, fmt.Errorf("image %s: %w: the job's resolver reported %s", q.Image, ztoc.ErrMismatch, pinned)
	}
	s.opening.Lock()
	defer s.opening.Unlock()
	if s.repo == nil || !maps.Equal(s.secret, q.Secret) || s.gid != q.GID {
		repo, err := s.openRepository(q)
		if err != nil {
			return nil, err
		}
		s.repo, s.secret, s.gid = repo, q.Secret, q.GID
	}
	return s.repo, nil
}
