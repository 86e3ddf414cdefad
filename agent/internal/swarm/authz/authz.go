// Package authz decides who may read cached blobs. A cluster certificate is not enough: images may be private, and a
// cache holds those of many users. A blob may be read when one of these holds:
//
//  1. It is public: a registry served it without credentials within the last 24 hours.
//  2. The reader's Lease is the blob's sole writer, so all cached bytes were fetched on the reader's behalf.
//  3. The registry passes a challenge: with the reader's credentials, it returns the cached bytes at random offsets.
//  4. For a peer: a different node has signed a token saying that the registry accepted the user, the token names the
//     peer and the blob, and that registry is known to have the blob.
//
// A registry's consent counts only for blobs that it really has, because a user can run a registry that lists someone
// else's private layer and accepts every request (provenance.go). No node can authorize itself, but two colluding
// nodes can, as can stolen credentials.
package authz

import (
	"context"
	"fmt"
	"strconv"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/memo"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	publicTTL  = 24 * time.Hour
	clockSkew  = 10 * time.Minute
	verdictTTL = time.Hour // how long an array's jobs skip the registry check of a public image
	anybody    = "anybody"
	// fileRegistry stands for all image files and directories. A file's digests follow from its bytes or its identity, so one file
	// cannot claim the layers of another.
	fileRegistry = "/file"
)

// An Authorizer holds a node's authorization state.
type Authorizer struct {
	offered  sync.Map // the digests of the blobs that every peer may read; see Offer
	node     *cluster.Node
	cache    *blob.Cache
	sources  *provenance
	public   memo.Map[ztoc.Digest, time.Time] // when a registry served the blob anonymously
	admitted memo.Map[admission, bool]
	denied   memo.Map[string, bool] // peers with a recent audit entry

	mu      sync.Mutex // taken before sources.mu
	writers map[ztoc.Digest][]*Lease
}

// New returns the Authorizer of a cache.
func New(node *cluster.Node, cache *blob.Cache) *Authorizer {
	return &Authorizer{node: node, cache: cache, sources: newProvenance(cache), writers: map[ztoc.Digest][]*Lease{}}
}

// RegistryOf returns the registry of an image reference, as provenance records and tokens name it.
func RegistryOf(ref string) string {
	r, err := origin.ParseReference(ref)
	if r.File != "" {
		return fileRegistry
	}
	if err != nil || r.Registry == "" {
		return "oci-layout" // only the agent's own user may name one
	}
	return r.Registry
}

// These strings are part of the stored format.
func publicKey(d ztoc.Digest) string { return store.Key("anybody may have " + string(d)) }

func verdictKey(image, who string) string { return store.Key("may have " + image + " " + who) }

func provenanceKey(b ztoc.BlobRef) string {
	return store.Key(fmt.Sprint("givers of ", b.Digest, b.Size))
}

// ProvenanceFile names the record of where a blob's cached bytes came from. Whoever pins a blob must pin it too.
func ProvenanceFile(b ztoc.BlobRef) store.File {
	return store.File{Kind: store.KindRef, Key: provenanceKey(b)}
}

func (z *Authorizer) save(key, value string) {
	if err := z.cache.Store.PutBytes(store.KindRef, key, []byte(value)); err != nil {
		z.node.Log.Debug("cannot store an authorization result", "cause", err)
	}
}

// MarkPublic records that anyone may read a blob or manifest. It survives a restart.
func (z *Authorizer) MarkPublic(d ztoc.Digest) {
	if at, _ := z.public.Get(d); time.Since(at) >= publicTTL/2 {
		z.public.Put(d, time.Now(), publicTTL)
		z.save(publicKey(d), strconv.FormatInt(time.Now().Unix(), 10))
	}
}

// Offer lets every peer read a blob for as long as this process runs. Use it only if all peers belong to the same user.
func (z *Authorizer) Offer(d ztoc.Digest) { z.offered.Store(d, true) }

// IsPublic reports whether anyone may read a blob or manifest.
func (z *Authorizer) IsPublic(d ztoc.Digest) bool {
	if _, ok := z.offered.Load(d); ok {
		return true
	}

	at, ok := z.public.Get(d)
	if !ok {
		b, _ := z.cache.ReadFile(store.KindRef, publicKey(d), 32)
		if seconds, err := strconv.ParseInt(string(b), 10, 64); err == nil {
			at = time.Unix(seconds, 0)
			z.public.Put(d, at, publicTTL)
		}
	}
	age := time.Since(at)
	return age < publicTTL && age > -clockSkew
}

func user(uid uint32) string { return fmt.Sprint("uid ", uid) }

// A verdict is the time of a registry's answer, in Unix nanoseconds. One for an image (name@digest) is an approval. One for a whole
// repository is a refusal, and cancels the earlier approvals of its images, which cannot be listed.

func repositoryOf(image string) string {
	ref, _ := origin.ParseReference(image) // validated with the request
	return ref.Name()
}

func (z *Authorizer) saveVerdict(subject, who string) {
	z.save(verdictKey(subject, who), strconv.FormatInt(time.Now().UnixNano(), 10))
}

// verdict returns zero if there is none.
func (z *Authorizer) verdict(subject, who string) time.Time {
	text, _ := z.cache.ReadFile(store.KindRef, verdictKey(subject, who), 32)
	nanoseconds, err := strconv.ParseInt(string(text), 10, 64)
	if err != nil {
		return time.Time{}
	}
	return time.Unix(0, nanoseconds)
}

// AllowImage records that the registry served an image (name@digest) to a user, perhaps anonymously.
func (z *Authorizer) AllowImage(image string, uid uint32, anonymous bool) {
	z.saveVerdict(image, user(uid))
	if anonymous {
		z.saveVerdict(image, anybody)
	}
}

// RefuseUser records that the registry has refused a user an image.
func (z *Authorizer) RefuseUser(image string, uid uint32) {
	z.saveVerdict(repositoryOf(image), user(uid))
}

// RefuseAnonymous records that the registry has refused an image without credentials, so its repository is no longer public.
func (z *Authorizer) RefuseAnonymous(image string) { z.saveVerdict(repositoryOf(image), anybody) }

// RefusedAnonymous reports whether RefuseAnonymous has cancelled an approval of the image that might still be valid.
func (z *Authorizer) RefusedAnonymous(image string) bool {
	return time.Since(z.verdict(repositoryOf(image), anybody)) < publicTTL && z.publicAt(image).IsZero()
}

// RefusedSince reports whether the registry has refused a user an image of the same repository at or after a time, which may be zero.
func (z *Authorizer) RefusedSince(image string, uid uint32, since time.Time) bool {
	refused := z.verdict(repositoryOf(image), user(uid))
	return !refused.IsZero() && !refused.Before(since)
}

// ImageAllowed reports whether a user may have an image without asking the registry again.
func (z *Authorizer) ImageAllowed(image string, uid uint32) bool {
	approved := z.verdict(image, user(uid))
	if public := z.publicAt(image); time.Since(public) < publicTTL && public.After(approved) {
		approved = public
	}
	return !approved.IsZero() && !z.RefusedSince(image, uid, approved)
}

// ImagePublic reports whether the registry recently served an image anonymously.
func (z *Authorizer) ImagePublic(image string) bool {
	return time.Since(z.publicAt(image)) < verdictTTL
}

// publicAt returns when the registry last served an image anonymously, or zero if it has refused that since.
func (z *Authorizer) publicAt(image string) time.Time {
	if served := z.verdict(image, anybody); served.After(z.verdict(repositoryOf(image), anybody)) {
		return served
	}
	return time.Time{}
}

// covers reports whether access to a blob at a registry implies access to the cached bytes.
func (z *Authorizer) covers(registry string, b ztoc.BlobRef) bool {
	return z.sources.has(b, registry) || z.IsPublic(b.Digest)
}

// foreignIndex reports whether a layer's cached index, which reveals its contents, came from another registry's image.
func (z *Authorizer) foreignIndex(registry string, b ztoc.BlobRef) (foreign bool) {
	if !z.covers(registry, b) {
		_, foreign = layerindex.In(z.cache.Store).Stat(origin.Descriptor{Digest: b.Digest, Size: b.Size}, layerindex.Trusted)
	}
	return foreign
}

// MayUseIndex decides whether a user of a registry may use the cached index of a layer.
func (z *Authorizer) MayUseIndex(ctx context.Context, layer ztoc.BlobRef, registry string, from fetch.Origin) error {
	if !z.foreignIndex(registry, layer) {
		return nil
	}
	h, err := z.cache.Open(layer)
	if err != nil {
		return err
	}
	defer h.Close()
	return z.challenge(ctx, h, registry, from)
}

// MayServe decides whether a peer may read a blob. j is the job that both nodes belong to, or nil.
func (z *Authorizer) MayServe(ctx context.Context, to peer.Asker, j *Job, b ztoc.BlobRef) error {
	var allowed bool
	var undecided error
	if j != nil {
		allowed, undecided = j.mayServe(ctx, to, b)
	}
	if allowed || z.IsPublic(b.Digest) {
		return nil
	}
	err := z.CheckToken(to.Name, to.Grant, b)
	if err != nil && undecided != nil {
		return ForPeer(undecided)
	}
	if err != nil {
		z.node.Log.Denied.Inc()
		if !z.denied.Has(to.Name) {
			z.denied.Put(to.Name, true, time.Minute)
			z.node.Log.Audit("bytes-refused", "to", to.Name, "blob", b.Digest, "cause", err.Error())
		}
	}
	return err
}
