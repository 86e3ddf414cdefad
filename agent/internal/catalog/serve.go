package catalog

import (
	"context"
	"errors"
	"fmt"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/authz"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

var (
	// imageRPC asks for the blob with the resolved image of an imageKey.
	imageRPC     = peer.Question[ztoc.Digest, ztoc.BlobRef]{Name: "Image"}
	inventoryRPC = peer.Question[inventoryRequest, inventory]{Name: "Inventory", MaxAsk: 1 << 20, MaxAnswer: 1 << 20}
	readIndexRPC = peer.Question[indexRequest, []byte]{Name: "ReadIndex", MaxAnswer: indexChunk}
	authorizeRPC = peer.Question[authorizeRequest, []byte]{Name: "Authorize", MaxAsk: 4 << 20}
	// profileRPC asks for the startup profile with the key image.Surveyed.Start. Profiles reveal offsets, not content.
	profileRPC = peer.Question[string, []byte]{Name: "Profile", MaxAnswer: 2 << 20}
)

const (
	indexChunk     = 4 << 20
	voterStatement = "inventory"
)

type inventoryRequest struct {
	Layers []ztoc.BlobRef `json:"layers"`
	Token  []byte         `json:"token,omitempty"`
}

// An inventory says what a node has of some layers.
type inventory struct {
	Indexes  map[ztoc.Digest]ztoc.BlobRef `json:"indexes,omitempty"` // built there or confirmed, by layer
	Complete []ztoc.Digest                `json:"complete,omitempty"`
	Withheld bool                         `json:"withheld,omitempty"` // it has more, for a caller with a token
	Slow     bool                         `json:"slow,omitempty"`     // see cluster.Node.MarkSlow
	// Voter is a signature of voterStatement. A certificate can have several names but signs under one, so it has one vote.
	Voter []byte `json:"voter,omitempty"`
}

type indexRequest struct {
	Layer  ztoc.BlobRef `json:"layer"`
	Offset int64        `json:"offset"`
	Token  []byte       `json:"token,omitempty"`
}

type authorizeRequest struct {
	Ref      string            `json:"ref"` // with the manifest's digest
	Platform string            `json:"platform,omitempty"`
	Image    []byte            `json:"image"` // from image.EncodeImage
	Secret   map[string]string `json:"secret,omitempty"`
}

func (c *Catalog) handleImage(_ context.Context, _ string, key ztoc.Digest) (ztoc.BlobRef, error) {
	if img, ok := c.images.Peek(key); ok && c.Authz.IsPublic(img.blob.Digest) {
		return img.blob, nil
	}
	return ztoc.BlobRef{}, peer.ErrNotHere
}

func (c *Catalog) handleInventory(_ context.Context, from string, q inventoryRequest) (r inventory, err error) {
	r = inventory{Indexes: map[ztoc.Digest]ztoc.BlobRef{}, Slow: c.Node.IsSlow(c.Node.Name)}
	for _, l := range q.Layers {
		if _, err := ztoc.ParseDigest(string(l.Digest)); err != nil {
			return r, fmt.Errorf("%w: %w", peer.ErrProtocol, err)
		}
		index, indexed := image.TableOf(c.Cache.Store, origin.Descriptor{Digest: l.Digest, Size: l.Size}, "")
		complete := c.complete(l)
		if (indexed || complete) && !c.Authz.IsPublic(l.Digest) && c.Authz.CheckToken(from, q.Token, l) != nil {
			r.Withheld = true
			continue
		}
		if indexed {
			r.Indexes[l.Digest] = index
		}
		if complete {
			r.Complete = append(r.Complete, l.Digest)
		}
	}
	if len(r.Indexes) > 0 {
		r.Voter, err = c.Node.Client.Sign([]byte(voterStatement))
	}
	return r, err
}

// handleReadIndex applies the layer's access rule, because an index reveals file names and some content.
func (c *Catalog) handleReadIndex(ctx context.Context, from string, q indexRequest) ([]byte, error) {
	l := origin.Descriptor{Digest: q.Layer.Digest, Size: q.Layer.Size}
	if _, err := ztoc.ParseDigest(string(l.Digest)); err != nil {
		return nil, fmt.Errorf("%w: %w", peer.ErrProtocol, err)
	}
	if err := c.Authz.MayServe(ctx, peer.Asker{Name: from, Hello: peer.Hello{Grant: q.Token}}, nil, q.Layer); err != nil {
		return nil, err
	}
	index, ok := image.TableOf(c.Cache.Store, l, "")
	if !ok || q.Offset < 0 || q.Offset >= index.Size {
		return nil, peer.ErrNotHere
	}
	p := make([]byte, min(indexChunk, index.Size-q.Offset))
	return p, image.ReadIndexAt(c.Cache.Store, l, p, q.Offset)
}

// handleAuthorize signs a token for the caller if the registry accepts the credentials. Holders ignore a token that its
// bearer has signed, so the job's own is of no use to its resolver.
func (c *Catalog) handleAuthorize(ctx context.Context, from string, q authorizeRequest) ([]byte, error) {
	ref, err := origin.ParseReference(q.Ref)
	if err != nil || ref.IsLocal() || ref.Digest == "" || c.Allowed(q.Ref) != nil {
		return nil, fmt.Errorf("%w: image %.200q", peer.ErrDenied, q.Ref)
	}
	img, err := image.DecodeImage(q.Image, ref, q.Platform)
	if err != nil {
		return nil, err
	}
	repo, err := c.Repository(q.Ref, q.Secret)
	if err != nil {
		return nil, err
	}
	if ok, err := origin.Revalidate(ctx, repo, img, q.Platform); !ok {
		return nil, errors.Join(peer.ErrDenied, err)
	}
	spec := &planner.JobSpec{Image: q.Ref, Hosts: []planner.Host{{Name: from}}}
	for _, l := range img.Layers {
		spec.Blobs = append(spec.Blobs, planner.Blob{BlobRef: l.Ref()})
	}
	if err := authz.Sign(c.Node.Client, spec, false); err != nil {
		return nil, err
	}
	return authz.TokenFor(spec, 0), nil
}

func (c *Catalog) handleProfile(_ context.Context, _, key string) ([]byte, error) {
	if b := image.KeptProfile(c.Cache.Store, key); b != nil {
		return b, nil
	}
	return nil, peer.ErrNotHere
}
