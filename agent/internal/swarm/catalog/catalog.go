// Package catalog lets a job use what earlier jobs left anywhere in the cluster: manifests, layer indexes, startup
// profiles and earlier versions of its image.
//
//  1. Every node lists what it has in the holder directory (Keys), and answers for it (serve.go).
//  2. A job's resolver looks there before it asks the registry (Search). The results travel with the job's plan.
//
// Nodes outside a job are not trusted. Manifests are checked against the registry's digest, and profiles are only hints.
// No digest covers an index, so a quorum of nodes must have built or confirmed the same one.
package catalog

import (
	"cmp"
	"context"
	"slices"
	"sync"

	lru "github.com/hashicorp/golang-lru/v2"

	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/memo"
	"github.com/muster-hpc/muster/agent/internal/swarm/authz"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/cachedimage"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

const maxImages = 2 * 300 // by tag and by digest

// Options configure a Catalog.
type Options struct {
	Node       *cluster.Node
	Cache      *blob.Cache
	Authz      *authz.Authorizer
	Quorum     int // how many nodes must agree on an index; 0: use none
	Repository func(ref string, secret map[string]string) (origin.Repository, error)
	Allowed    func(ref string) error // the site's image policy
	// Secrets returns the credentials that this node currently holds for an image (name@digest).
	Secrets func(ctx context.Context, ref origin.Reference) []map[string]string
}

// A Catalog is one node's part of the cluster's memory.
type Catalog struct {
	Options
	images     *lru.Cache[ztoc.Digest, recent] // by imageKey
	downloads  sync.Map                        // pull ID → *download
	documents  memo.Map[string, *document]     // by pull ID
	served     memo.Map[string, bool]          // see NoteServed
	announced  announced
	proofs     memo.Flight[ztoc.Digest, []byte]
	fileLayers memo.Flight[fileAccess, []origin.Descriptor]
}

// recent is the image that a job on this node got for a reference.
type recent struct {
	origin.Image
	blob ztoc.BlobRef // its encoding
}

// New registers the catalog's RPCs.
func New(o Options) *Catalog {
	c := &Catalog{Options: o}
	c.images, _ = lru.New[ztoc.Digest, recent](maxImages)
	peer.Handle(o.Node.Server, imageRPC, c.handleImage)
	peer.Handle(o.Node.Server, inventoryRPC, c.handleInventory)
	peer.Handle(o.Node.Server, readIndexRPC, c.handleReadIndex)
	peer.Handle(o.Node.Server, authorizeRPC, c.handleAuthorize)
	peer.Handle(o.Node.Server, profileRPC, c.handleProfile)
	peer.Handle(o.Node.Server, versionsRPC, c.handleVersions)
	peer.Handle(o.Node.Server, awaitBlobRPC, c.handleAwaitBlob)
	peer.Handle(o.Node.Server, awaitDocumentRPC, c.handleAwaitDocument)
	return c
}

// Directory keys have the form of digests, so that agents of any version can keep them.
func indexKey(layer ztoc.Digest) ztoc.Digest { return ztoc.DigestOf([]byte("index " + layer)) }

func profileKey(start string) ztoc.Digest { return ztoc.DigestOf([]byte("profile " + start)) }

func imageKey(ref origin.Reference, platform string) ztoc.Digest {
	if ref.Digest != "" {
		ref.Tag = ""
	}
	return ztoc.DigestOf([]byte("image " + ref.String() + " " + cmp.Or(platform, origin.DefaultPlatform())))
}

// Add remembers a job's image, and the blob in which it arrived.
func (c *Catalog) Add(img origin.Image, platform string, encoded ztoc.BlobRef) {
	if !img.Ref.IsLocal() { // for nodes that know an older version of the tag
		c.images.Add(imageKey(img.Ref.WithDigest(cmp.Or(img.IndexDigest, img.Digest)), platform), recent{img, encoded})
	}
	c.images.Add(imageKey(img.Ref, platform), recent{img, encoded})
}

// List records an image that was never mounted, so that the cache lists it and its layers are announced after a restart.
// A mount's record knows more, and only gains the name.
func (c *Catalog) List(img origin.Image) {
	st, r := c.Cache.Store, store.Image{Key: img.Digest.Hex(), Reference: img.Ref.String(), IndexDigest: img.IndexDigest}
	old, err := st.Image(r.Key)
	hasIndex := r.IndexDigest == "" || r.IndexDigest == old.IndexDigest
	// KnownAs would resolve a file's path, on a file system that may hang.
	hasName := old.Reference == r.Reference || slices.Contains(old.Aliases, r.Reference)
	if !hasName && img.Ref.File == "" {
		hasName = cachedimage.KnownAs(old, img.Ref)
	}
	if hasName && hasIndex {
		return
	}
	for _, l := range img.Layers {
		r.Blobs, r.Files = append(r.Blobs, l.Ref()), append(r.Files, layerindex.Trusted.File(l.Digest))
		r.Files = append(r.Files, layerindex.Trusted.DigestsFile(l.Digest), layerindex.Repository(img.Ref).DigestsFile(l.Digest))
		r.Files = append(r.Files, layerindex.Covered(img).DigestsFile(l.Digest))
	}
	if err == nil {
		old.Reference, old.IndexDigest = r.Reference, r.IndexDigest
		r = old
	}
	if err := st.PutImage(r); err != nil {
		c.Node.Log.Info("cannot list an image in the cache", "image", r.Reference, "cause", err)
	}
}
