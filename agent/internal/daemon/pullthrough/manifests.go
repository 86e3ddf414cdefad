package pullthrough

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/agent/internal/swarm/backoff"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/mirror"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// manifestRPC makes a peer fetch a manifest.
var manifestRPC = peer.Question[manifestRequest, manifestResponse]{Name: "Manifest", MaxAnswer: 2 * origin.MaxDocument}

type manifestRequest struct {
	From mirror.Request `json:"from"` // may hold credentials; never stored
	Ref  string         `json:"ref"`
}

type manifestResponse struct {
	Manifest   origin.Manifest `json:"manifest"`
	RetryAfter time.Duration   `json:"quiet,omitempty"` // set instead of Manifest after a 429
}

// Manifest serves a public digest from the cache. For anything else the registry decides about access.
func (s *Source) Manifest(ctx context.Context, r mirror.Request, ref string) (doc origin.Manifest, err error) {
	if err := s.allowed(r); err != nil {
		return doc, err
	}
	d, _ := ztoc.ParseDigest(ref)
	doc, ok := s.Catalog.PublicManifest(d)
	if !ok {
		if doc, err = s.sharedFetch(ctx, r, ref); err == nil {
			s.Secrets.record(r, doc)
		}
	}
	if err == nil {
		name, _ := origin.ParseReference(r.Name()) // the mirror has validated it
		s.Catalog.NoteServed(name, doc.Digest)
		s.recordImage(r, ref, doc)
	}
	return doc, err
}

func (s *Source) handleManifest(ctx context.Context, _ string, q manifestRequest) (manifestResponse, error) {
	if err := s.allowed(q.From); err != nil {
		return manifestResponse{}, err
	}
	doc, err := s.sharedFetch(ctx, q.From, q.Ref)
	if d := backoff.RetryAfter(err); d > 0 {
		return manifestResponse{RetryAfter: d}, nil
	}
	return manifestResponse{Manifest: doc}, err
}

func (s *Source) sharedFetch(ctx context.Context, r mirror.Request, ref string) (origin.Manifest, error) {
	return s.manifests.Do(ctx, clientID(r)+" "+ref, func() (origin.Manifest, time.Duration, error) {
		ctx, cancel := context.WithTimeout(s.ctx, s.Node.Timeouts().Manifest())
		defer cancel()
		doc, err := s.fetchManifest(ctx, r, ref)
		_, notDigest := ztoc.ParseDigest(ref)
		isFinal := err == nil || errors.Is(err, origin.ErrUnauthorized)
		if notDigest != nil || !isFinal { // a tag may move at any time
			return doc, 0, err
		}
		return doc, policy.ManifestTTL, err
	})
}

// fetchManifest spares the registry's quota, which counts manifest downloads. Each node resolves the tag itself with a
// HEAD request, then takes a public manifest from the one node that fetches it for all. Only a node that cannot reach
// the registry trusts a peer with the tag and the client's credentials.
func (s *Source) fetchManifest(ctx context.Context, r mirror.Request, ref string) (doc origin.Manifest, _ error) {
	repo, err := s.repository(r)
	if err != nil {
		return doc, err
	}
	d, _ := ztoc.ParseDigest(ref)
	q := manifestRequest{r, ref}
	if s.Node.IsSeed() {
		isTag := d == ""
		if isTag {
			if d, err = repo.Digest(ctx, ref); err != nil {
				return doc, s.observe(r, err)
			}
		}
		if doc, ok := s.privateManifest(r, d); ok {
			if !isTag { // the registry has yet to confirm the client's access; after a failure, the download below decides
				_, err = repo.Digest(ctx, ref)
			}
			if err == nil {
				return doc, nil
			}
		}
		q.From.Credential, q.Ref = origin.Credential{}, string(d)
	}
	if doc, ok := s.Catalog.PublicManifest(d); ok {
		return doc, nil
	}
	for _, h := range s.owners(r.Name()+" "+q.Ref, 1) {
		got, err := cluster.Call(ctx, s.Node, h, manifestRPC, q)
		if err == nil && got.RetryAfter > 0 && q.From == r { // other credentials have another quota
			s.Backoff.Report(backoffKey(r), h.Name, got.RetryAfter)
			if err := s.paused(r); err != nil {
				return doc, err
			}
		}
		if m := got.Manifest; err == nil && m.Digest == ztoc.DigestOf(m.Body) && (d == "" || d == m.Digest) {
			s.Catalog.SaveManifest(m)
			return m, nil
		}
	}
	// This node's client may request a tag while a peer requests its digest.
	target := cmp.Or(string(d), ref)
	doc, err = s.manifests.Do(ctx, "download "+clientID(r)+" "+target, func() (origin.Manifest, time.Duration, error) {
		doc, err := repo.Manifest(ctx, target)
		if err != nil || d == "" {
			return doc, 0, err
		}
		return doc, policy.ManifestTTL, nil
	})
	if err != nil {
		return doc, s.observe(r, err)
	}
	if r.Credential.Empty() {
		s.Authz.MarkPublic(doc.Digest)
	}
	s.Catalog.SaveManifest(doc)
	return doc, nil
}

// privateManifest returns what the client's repository has served before, if the client has credentials. Without them, a download
// is what shows that a manifest is public.
func (s *Source) privateManifest(r mirror.Request, d ztoc.Digest) (origin.Manifest, bool) {
	name, err := origin.ParseReference(r.Name())
	if err != nil || r.Credential.Empty() {
		return origin.Manifest{}, false
	}
	return s.Catalog.ServedManifest(name, d)
}
