// Package pullthrough answers the registry mirror's clients from the cache, from peers and from the registry. No job
// says who else will want a blob, so nodes share it without a plan:
//
//  1. A blob is cut into 8 MiB segments. A rendezvous hash orders the cluster's seeds for each segment; the first one
//     fetches it from the registry, once, for whoever asks.
//  2. A pull asks peers with a complete copy, then the segment's first nodes, for a range lease (lease.go), and
//     streams the bytes as they arrive there. A node only asks those ahead of it, so waits cannot form a cycle.
//  3. If no peer helps, the node uses the registry itself.
package pullthrough

import (
	"cmp"
	"context"
	"errors"
	"sync"

	"github.com/muster-hpc/muster/agent/internal/memo"
	"github.com/muster-hpc/muster/agent/internal/swarm/authz"
	"github.com/muster-hpc/muster/agent/internal/swarm/backoff"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/internal/swarm/catalog"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/progress"
	"github.com/muster-hpc/muster/agent/internal/swarm/ranges"
	"github.com/muster-hpc/muster/agent/mirror"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// Options configure a Source.
type Options struct {
	Node       *cluster.Node
	Cache      *blob.Cache
	Authz      *authz.Authorizer
	Catalog    *catalog.Catalog
	Backoff    *backoff.Table
	Repository func(name string, c origin.Credential) (origin.Repository, error) // nil disables the mirror
	Allowed    func(ref string) error                                            // the site's image policy
	Serves     func() bool                                                       // whether to serve peers now
	Requests   int                                                               // concurrent requests per blob
}

// A Source implements mirror.Source.
type Source struct {
	Options
	Secrets Secrets

	ctx        context.Context
	background await.Group
	client     *ranges.Client
	leases     leases
	manifests  memo.Flight[string, origin.Manifest]
	names      memo.Map[pullKey, imageName]
	sizes      memo.Map[pullKey, int64]
	suspect    memo.Map[ztoc.Digest, bool] // blobs that arrived corrupt, and now come from the registry only
	audits     memo.Map[ztoc.BlobRef, *rangeAudit]
	fetching   sync.Map // segment → channel that is closed when its fetch ends

	mu    sync.Mutex
	pulls map[pullKey]*pull
}

// New registers the mirror's RPCs. Background work ends with ctx.
func New(ctx context.Context, o Options) *Source {
	s := &Source{Options: o, ctx: ctx, pulls: map[pullKey]*pull{}, leases: leases{byPeer: map[string][]*lease{}}}
	s.client = &ranges.Client{
		Node: o.Node, Hello: peer.Hello{Priority: ztoc.Prefetch}, Health: o.Node.Health.Scope(), Progress: new(progress.Tracker),
	}
	peer.Handle(o.Node.Server, leaseRPC, s.handleLease)
	peer.Handle(o.Node.Server, manifestRPC, s.handleManifest)
	return s
}

// Close waits for background work.
func (s *Source) Close() {
	s.background.Close()
	s.manifests.Close()
}

// clientID identifies a request's repository and credentials.
func clientID(r mirror.Request) string {
	c := r.Credential
	return r.Name() + " " + store.Key(c.Username+"\x00"+c.Password+"\x00"+c.RegistryToken)
}

func backoffKey(r mirror.Request) backoff.Key {
	if c := r.Credential; !c.Empty() {
		return backoff.KeyOf(r.Registry, c.Username+":"+c.Password+c.RegistryToken)
	}
	return backoff.KeyOf(r.Registry, "")
}

// observe passes a registry's error through the back-off table.
func (s *Source) observe(r mirror.Request, err error) error {
	s.Backoff.Observe(backoffKey(r), err)
	return err
}

func (s *Source) paused(r mirror.Request) error { return s.Backoff.Check(backoffKey(r), r.Name()) }

func (s *Source) allowed(r mirror.Request) error {
	if s.Repository == nil {
		return errors.New("the mirror is disabled on this node")
	}
	return s.Allowed(r.Name())
}

// repository opens a repository, unless policy or back-off forbids it.
func (s *Source) repository(r mirror.Request) (origin.Repository, error) {
	if err := cmp.Or(s.allowed(r), s.paused(r)); err != nil {
		return nil, err
	}
	return s.Repository(r.Name(), r.Credential)
}

// owners lists those of the first count seeds for a key that are ahead of this node and responsive.
func (s *Source) owners(key string, count int) (list []peer.Host) {
	for _, h := range s.Node.Owners(key, count, s.Node.Seed) {
		if h.Name == s.Node.Name {
			break
		}
		if !s.client.Health.Is(h.Name, cluster.Unresponsive) {
			list = append(list, h)
		}
	}
	return list
}

// Referrers asks the registry.
func (s *Source) Referrers(ctx context.Context, r mirror.Request, subject ztoc.Digest, kind string) (origin.Referrers, error) {
	repo, err := s.repository(r)
	if err != nil {
		return origin.Referrers{}, err
	}
	return repo.Referrers(ctx, subject, kind)
}

// Tags asks the registry.
func (s *Source) Tags(ctx context.Context, r mirror.Request) ([]string, error) {
	repo, err := s.repository(r)
	if err != nil {
		return nil, err
	}
	return repo.Tags(ctx)
}

// Blob opens a blob for a client that will read the range want.
func (s *Source) Blob(ctx context.Context, r mirror.Request, d ztoc.Digest, want ztoc.Range) (mirror.Blob, error) {
	if err := s.allowed(r); err != nil {
		return nil, err
	}
	size, err := s.size(ctx, r, d)
	if err != nil {
		return nil, err
	}
	p, err := s.openPull(r, ztoc.BlobRef{Digest: d, Size: size})
	if err != nil {
		return nil, err
	}
	want = p.blob.Whole().Intersect(want)
	if paused := s.paused(r); paused != nil && !p.blob.Have(want) && len(p.holders()) == 0 {
		err = paused
	} else if p.blob.Present() > 0 {
		err = p.admit(ctx)
	}
	if err != nil {
		p.release()
		return nil, s.observe(r, err)
	}
	b := &response{pull: p, want: want, segments: map[int64]context.Context{}}
	b.ctx, b.cancel = context.WithCancel(ctx)
	return b, nil
}

// size finds a blob's size in a manifest that the same client got, in the cache, or at the registry.
func (s *Source) size(ctx context.Context, r mirror.Request, d ztoc.Digest) (int64, error) {
	key := pullKey{clientID(r), d}
	if n, ok := s.sizes.Get(key); ok {
		return n, nil
	}
	if s.Authz.IsPublic(d) {
		if ref, ok := s.Cache.Store.Find(d); ok {
			return ref.Size, nil
		}
	}
	repo, err := s.repository(r)
	if err != nil {
		return 0, err
	}
	n, err := repo.BlobSize(ctx, d)
	if err == nil {
		s.sizes.Put(key, n, memo.Forever)
	}
	return n, s.observe(r, err)
}
