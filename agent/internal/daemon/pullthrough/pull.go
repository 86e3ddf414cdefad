package pullthrough

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync/atomic"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/agent/internal/swarm/authz"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/ranges"
	"github.com/muster-hpc/muster/agent/mirror"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	segmentSize   = 8 << 20
	segmentOwners = 3        // asked to fetch a segment
	maxHolders    = 2        // asked for a cached copy
	admitBytes    = 64 << 10 // of another pull's data are enough for an access check
)

// segmentAt returns the segment that contains an offset.
func segmentAt(off int64) ztoc.Range {
	return ztoc.Range{Start: off / segmentSize * segmentSize, End: (off/segmentSize + 1) * segmentSize}
}

type pullKey struct {
	client string
	blob   ztoc.Digest
}

// A pull fetches one blob from one repository with one set of credentials.
type pull struct {
	s       *Source
	key     pullKey
	from    mirror.Request
	repo    origin.Repository
	client  authz.Client
	blob    *blob.Handle
	writer  *authz.Lease
	chain   *fetch.Chain
	holders func() []peer.Host     // looked up once
	proof   func() ([]byte, error) // of access, made once; see catalog.ProveBlob
	token   atomic.Value           // []byte from a peer that saw the registry accept the client
	users   int                    // guarded by Source.mu
}

// openPull starts or joins a pull. The caller releases it.
func (s *Source) openPull(from mirror.Request, ref ztoc.BlobRef) (p *pull, err error) {
	if ref.Digest.IsIdentity() { // an image file, which no registry has
		return nil, fmt.Errorf("blob %s: %w", ref.Digest, origin.ErrNotFound)
	}
	key := pullKey{clientID(from), ref.Digest}
	s.mu.Lock()
	defer s.mu.Unlock()
	if p = s.pulls[key]; p != nil {
		if p.blob.Ref != ref {
			return nil, fmt.Errorf("blob %s has %d bytes, not %d: %w", ref.Digest, p.blob.Ref.Size, ref.Size, ztoc.ErrMismatch)
		}
		p.users++
		return p, nil
	}
	p = &pull{s: s, key: key, from: from, users: 1}
	if p.repo, err = s.Repository(from.Name(), from.Credential); err != nil {
		return nil, err
	}
	if p.blob, err = s.Cache.Open(ref); err != nil {
		return nil, err
	}
	p.client = authz.Client{Origin: p.repo, ID: key.client, Anonymous: from.Credential.Empty()}
	p.writer = s.Authz.Begin(p.blob, authz.RegistryOf(from.Name()))
	p.chain = fetch.New(fetch.Options{Store: s.Cache, Origin: p, Requests: s.Requests, MaxPrefetch: segmentSize})
	p.holders = await.OnceValue(func() []peer.Host {
		found := s.Node.Holders(s.ctx, ref.Digest)[ref.Digest]
		slices.SortFunc(found, func(x, y peer.Host) int { // a different order on each node spreads the load
			return cmp.Compare(store.Key(s.Node.Name+x.Name), store.Key(s.Node.Name+y.Name))
		})
		return found[:min(len(found), maxHolders)]
	})
	p.proof = await.OnceValues(func() ([]byte, error) {
		ctx, cancel := context.WithTimeout(s.ctx, s.Node.Timeout)
		defer cancel()
		return s.Catalog.ProveBlob(ctx, p.repo, ref)
	})
	s.pulls[key] = p
	return p, nil
}

func (p *pull) release() {
	p.s.mu.Lock()
	p.users--
	last := p.users == 0
	if last {
		delete(p.s.pulls, p.key)
		p.writer.End()
	}
	p.s.mu.Unlock()
	if last {
		_ = p.chain.Close()
		_ = p.blob.Close()
	}
}

func (p *pull) admit(ctx context.Context) error { return p.writer.Admit(ctx, p.client) }

// ensure caches part of a segment. If a pull with other credentials is fetching that segment, and this client may read
// its bytes, it waits for that pull instead.
func (p *pull) ensure(ctx context.Context, part ztoc.Range) error {
	key, mine := fmt.Sprint(p.key.blob, part.Start/segmentSize), make(chan struct{})
	defer close(mine)
	defer p.s.fetching.CompareAndDelete(key, mine)
	for {
		other, running := p.s.fetching.LoadOrStore(key, mine)
		if !running || !p.mayShare(ctx, part) {
			return p.chain.Ensure(ctx, p.blob.Ref, part, ztoc.Prefetch)
		}
		if err := await.Chan(ctx, other.(chan struct{})); err != nil || p.blob.Have(part) {
			return err
		}
	}
}

func (p *pull) mayShare(ctx context.Context, part ztoc.Range) bool {
	ctx, cancel := context.WithTimeout(ctx, p.s.Node.Timeout)
	defer cancel()
	part.End = min(part.End, part.Start+admitBytes)
	return p.writer.Admitted(p.client) || p.blob.Wait(ctx, part) == nil && p.admit(ctx) == nil
}

// Reject implements fetch.Rejecter.
func (p *pull) Reject(d ztoc.Digest, _ ztoc.Range, _ error) {
	p.s.suspect.Put(d, true, policy.SuspectTTL)
}

// Blob implements fetch.Origin.
func (p *pull) Blob(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
	p.s.Authz.Flush()
	return p.s.client.Open(ctx, ranges.Request{Digest: d, Range: r, Sources: p.sources})
}

// sources lists where to get the first segment of r: holders, the segment's owners, the registry.
func (p *pull) sources(r ztoc.Range) (list []ranges.Source) {
	s, part, denied := p.s, r.Intersect(segmentAt(r.Start)), false
	add := func(hosts []peer.Host, proxy bool) {
		for _, h := range hosts {
			open := func(ctx context.Context, _ ztoc.Digest, _ ztoc.Range) (io.ReadCloser, error) {
				if denied || s.client.Health.Is(h.Name, cluster.Unresponsive) {
					return nil, peer.ErrNotHere
				}
				body, err := p.openLeased(ctx, h, part, proxy)
				denied = errors.Is(err, peer.ErrDenied) // bad credentials: let the registry say so
				if errors.Is(err, peer.ErrBusy) {       // it runs a job, and will refuse the next segments too
					s.client.Health.Mark(h.Name, cluster.Unresponsive)
				}
				return body, err
			}
			list = append(list, ranges.Source{Peer: h.Name, Open: open})
		}
	}
	if !s.suspect.Has(p.key.blob) {
		add(p.holders(), false)
		add(s.owners(fmt.Sprint(p.key.blob, r.Start/segmentSize), segmentOwners), true)
	}
	return append(list, ranges.Source{Open: func(ctx context.Context, d ztoc.Digest, _ ztoc.Range) (io.ReadCloser, error) {
		return p.repo.Blob(ctx, d, part)
	}})
}
