package resolve

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/memo"
	"github.com/muster-hpc/muster/agent/internal/swarm/catalog"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

const unindexedTTL = time.Minute // an index may be pushed at any time

// A missingIndex records when the registry was found to have no index for a layer.
type missingIndex struct {
	since time.Time
	layer ztoc.Digest
}

// savesLookup is false once the layer has been evicted, because a new index would save its download.
func (m missingIndex) savesLookup(st *store.Store) bool {
	if time.Since(m.since) >= unindexedTTL {
		return false
	}
	_, isCached := st.Find(m.layer)
	return isCached
}

// maxFailures is how many failed requests count as an outage for a caller that has its own copy.
const maxFailures = 3

// DecodeImage checks blob 0 of a plan against the request and caches the image, so that the next job's resolver needs
// one registry request instead of four.
func (r *Resolver) DecodeImage(b []byte, q Request, p *Plan) (img origin.Image, err error) {
	ref, err := origin.ParseReference(q.Image)
	if err != nil {
		return img, err
	}
	if img, err = image.DecodeImage(b, ref, q.Platform); err != nil {
		return img, err
	}
	if img.Digest != p.Spec.Manifest {
		return img, fmt.Errorf("image %s: %w: manifest %s, the plan says %s", ref, ztoc.ErrMismatch, img.Digest, p.Spec.Manifest)
	}
	r.noteApproved(q, img)
	image.Keep(r.Image.Store, img, q.Platform)
	r.Catalog.Add(img, q.Platform, p.Spec.Blobs[0].BlobRef)
	// Only a lookup renews an entry. Otherwise a series of jobs would never find an index that has been pushed meanwhile.
	switch n, isKnown := p.LargestUnindexed(), r.unindexed.Has(pinned(img)); {
	case n >= 0 && !isKnown && r.IndexTrust(q) == image.TrustAttached: // others have not looked
		r.unindexed.Put(pinned(img), missingIndex{time.Now(), p.Spec.Blobs[n].Digest}, memo.Forever)
	case n < 0 && isKnown: // another resolver may have found one
		r.unindexed.Put(pinned(img), missingIndex{}, 0)
	}
	return img, nil
}

// A cachingRepository answers from earlier jobs' images. It does not trust them: the registry still says which digest
// a tag has and whether the user has access, and the cached documents must match that digest.
type cachingRepository struct {
	origin.Repository
	r           *Resolver
	search      *catalog.Search
	registry    string
	request     Request
	hasFallback bool          // see Request.CallerCanStart; the caller does not wait for a pull limit or an outage
	resolved    *origin.Image // set by Resolve

	isFromPeer             sync.Map // the set of digests of which Blob has last returned a peer's copy
	originBytes, peerBytes atomic.Int64
	originRequests         atomic.Int64 // for layers
}

func (c *cachingRepository) Resolve(ctx context.Context, platform string) (origin.Image, error) {
	ctx, giveUp := context.WithCancelCause(ctx)
	defer giveUp(nil)
	if c.hasFallback {
		var failures atomic.Int32
		ctx = origin.OnRetry(ctx, func(cause error) {
			if cause == nil {
				return
			}
			isPersistent := failures.Add(1) >= maxFailures
			if isPersistent || errors.Is(cause, origin.ErrTooMany) {
				giveUp(c.request.leaveToCaller(cause))
			}
		})
	}
	img, err := c.resolve(ctx, platform)
	if cause := context.Cause(ctx); err != nil && origin.Unavailable(cause) {
		return img, cause
	}
	if err == nil {
		c.resolved = &img
	}
	return img, err
}

func (c *cachingRepository) resolve(ctx context.Context, platform string) (img origin.Image, err error) {
	ref := c.Reference()
	var current ztoc.Digest
	if known, ok := c.search.Image(ctx, ref); ok {
		img, current, err = c.confirm(ctx, known, platform)
		if !errors.Is(err, errNotConfirmed) {
			return img, err
		}
	}
	if img, ok := c.movedTo(ctx, current, platform); ok {
		return img, nil
	}
	if _, isServed := c.r.Catalog.ServedManifest(ref, ref.Digest); isServed || ref.IsLocal() || ref.IsFile() {
		return c.r.resolveServed(ctx, c.Repository, platform)
	}
	c.search.Document(ctx, ref.String()+" "+platform+string(current), func(earlier []byte) (encoded []byte) {
		img, err = image.DecodeImage(earlier, ref, platform)
		isDecoded := err == nil
		if isDecoded {
			img, _, err = c.confirm(ctx, img, platform)
		}
		if !isDecoded || errors.Is(err, errNotConfirmed) {
			img, err = c.Repository.Resolve(ctx, platform)
		}
		if err == nil {
			encoded, _ = image.EncodeImage(img) // otherwise later resolvers download it too
		}
		return encoded
	})
	return img, err
}

// movedTo returns the image to which the registry has just resolved a tag, if another node has it. The digest may be empty.
func (c *cachingRepository) movedTo(ctx context.Context, d ztoc.Digest, platform string) (origin.Image, bool) {
	if d == "" {
		return origin.Image{}, false
	}
	known, ok := c.search.Image(ctx, c.Reference().WithDigest(d))
	if !ok {
		return known, false
	}
	img, err := origin.Replay(ctx, c.Repository, d, platform, known)
	return img, err == nil
}

var errNotConfirmed = errors.New("the reference may lead to another image")

// confirm resolves the reference with one HEAD request if it still leads to a known image. Otherwise it returns errNotConfirmed, with
// the current digest if the registry has returned it.
func (c *cachingRepository) confirm(ctx context.Context, known origin.Image, platform string) (origin.Image, ztoc.Digest, error) {
	ref := c.Reference()
	d, err := c.Digest(ctx, cmp.Or(string(ref.Digest), ref.Tag))
	if errors.Is(err, origin.ErrUnreachable) || errors.Is(err, origin.ErrTooMany) {
		return origin.Image{}, "", err
	}
	if err == nil {
		known, err = origin.Replay(ctx, c.Repository, d, platform, known)
	}
	if err != nil {
		return origin.Image{}, d, errNotConfirmed
	}
	return known, d, nil
}

// Manifest shares the manifests of an image's attached indexes.
func (c *cachingRepository) Manifest(ctx context.Context, target string) (m origin.Manifest, err error) {
	d, err := ztoc.ParseDigest(target)
	if err != nil || c.resolved == nil || c.Reference().IsLocal() {
		return c.Repository.Manifest(ctx, target)
	}
	resume := origin.SuspendTimeout(ctx) // as in Blob
	c.search.Document(ctx, c.Reference().WithDigest(d).String(), func(earlier []byte) []byte {
		resume()
		m = origin.Manifest{Digest: d, Body: earlier}
		var head struct{ MediaType string }
		err = json.Unmarshal(earlier, &head)
		m.MediaType = head.MediaType
		if err != nil || ztoc.DigestOf(earlier) != d {
			m, err = c.Repository.Manifest(ctx, target)
		}
		return m.Body
	})
	return m, err
}

// resolveServed resolves a reference without downloading the manifests that the node's mirror has just served.
func (r *Resolver) resolveServed(ctx context.Context, repo origin.Repository, platform string) (origin.Image, error) {
	ref := repo.Reference()
	if _, served := r.Catalog.ServedManifest(ref, ref.Digest); !served {
		return repo.Resolve(ctx, platform)
	}
	_, err := repo.Digest(ctx, string(ref.Digest)) // verifies the user's access
	switch {
	case origin.Unavailable(err):
		return origin.Image{}, err
	case err != nil: // some registries refuse only HEAD requests
		return repo.Resolve(ctx, platform)
	}
	return origin.ResolveDigest(ctx, repo, ref.Digest, platform, func(d ztoc.Digest) (origin.Manifest, bool) {
		return r.Catalog.ServedManifest(ref, d)
	})
}

func (c *cachingRepository) Referrers(ctx context.Context, subject ztoc.Digest, kind string) (origin.Referrers, error) {
	name := c.Reference().WithDigest(subject).String()
	if known, _ := c.r.unindexed.Get(name); !c.request.Lazy && known.savesLookup(c.r.Image.Store) {
		return origin.Referrers{Reason: "none was found in a recent lookup"}, nil
	}
	c.r.unindexed.Put(name, missingIndex{}, 0)
	return c.Repository.Referrers(ctx, subject, kind)
}

func (c *cachingRepository) Blob(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
	if d.IsIdentity() { // a peer's copy could not be verified
		return c.Repository.Blob(ctx, d, r)
	}
	// Waits for peers have their own timeouts. If they counted against the registry's, the job would give up the image's index.
	resume := origin.SuspendTimeout(ctx)
	defer resume()
	b := c.search.SmallLayer(ctx, d)
	if b == nil && c.readsWhole(d, r) {
		c.isFromPeer.Store(d, true)
		b, err := c.search.Shared(ctx, *c.resolved, ztoc.BlobRef{Digest: d, Size: r.End}, func() ([]byte, error) {
			c.isFromPeer.Delete(d)
			resume()
			c.countRequest(d)
			return origin.ReadBlob(ctx, c.Repository, origin.Descriptor{Digest: d, Size: r.End}, r.End)
		})
		c.r.Authz.NoteWrite(d, c.registry)
		return io.NopCloser(bytes.NewReader(b)), err
	}
	c.r.Authz.NoteWrite(d, c.registry)
	if b != nil {
		c.isFromPeer.Store(d, true)
		return io.NopCloser(io.NewSectionReader(bytes.NewReader(b), r.Start, r.Len())), nil
	}
	c.isFromPeer.Delete(d)
	resume()
	c.countRequest(d)
	return c.Repository.Blob(ctx, d, r)
}

func (c *cachingRepository) countRequest(d ztoc.Digest) {
	if c.resolved != nil && slices.ContainsFunc(c.resolved.Layers, func(l origin.Descriptor) bool { return l.Digest == d }) {
		c.originRequests.Add(1)
	}
}

// count accounts for layer data that Blob has delivered.
func (c *cachingRepository) count(e fetch.Event) {
	if e.Kind != fetch.Arrived {
		return
	}
	if _, ok := c.isFromPeer.Load(e.Blob.Digest); ok { // ranges.Client has updated the metric
		c.peerBytes.Add(e.Range.Len())
		return
	}
	c.originBytes.Add(e.Range.Len())
	c.r.Node.Log.RegistryBytes.Add(float64(e.Range.Len()))
}

// readsWhole reports whether r is all of a small layer, or of a blob that is attached to a registry's image.
func (c *cachingRepository) readsWhole(d ztoc.Digest, r ztoc.Range) bool {
	if c.resolved == nil || c.resolved.Ref.IsLocal() || r.Start != 0 {
		return false
	}
	i := slices.IndexFunc(c.resolved.Layers, func(l origin.Descriptor) bool { return l.Digest == d })
	return i < 0 || r.End == c.resolved.Layers[i].Size && r.End < image.WholeBelow
}
