package catalog

import (
	"context"
	"fmt"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

var (
	// imageRPC asks for the blob with the resolved image of an imageKey.
	imageRPC     = peer.Question[ztoc.Digest, ztoc.BlobRef]{Name: "Image"}
	inventoryRPC = peer.Question[inventoryRequest, inventory]{Name: "Inventory", MaxAsk: 1 << 20, MaxAnswer: 1 << 20}
	readIndexRPC = peer.Question[indexRequest, []byte]{Name: "ReadIndex", MaxAnswer: indexChunk}
	// profileRPC asks for the startup profile with the key image.Surveyed.Start. Profiles reveal offsets, not content.
	profileRPC = peer.Question[string, []byte]{Name: "Profile", MaxAnswer: 2 << 20}
)

const (
	indexChunk     = 4 << 20
	voterStatement = "inventory"
)

type inventoryRequest struct {
	Layers  []ztoc.BlobRef `json:"layers"`
	Token   []byte         `json:"token,omitempty"`
	Digests bool           `json:"digests,omitempty"` // also list file digests
}

// An inventory says what a node has of some layers.
type inventory struct {
	Indexes  map[ztoc.Digest]ztoc.BlobRef `json:"indexes,omitempty"` // built there or confirmed, by layer
	Digests  map[ztoc.Digest]ztoc.BlobRef `json:"digests,omitempty"` // file digests computed there, by layer
	Complete []ztoc.Digest                `json:"complete,omitempty"`
	Withheld bool                         `json:"withheld,omitempty"` // it has more, for a caller with a token
	Slow     bool                         `json:"slow,omitempty"`     // see cluster.Node.MarkSlow
	// Voter is a signature of voterStatement. A certificate can have several names but signs under one, so it has one vote.
	Voter []byte `json:"voter,omitempty"`
}

type indexRequest struct {
	Layer   ztoc.BlobRef `json:"layer"`
	Offset  int64        `json:"offset"`
	Token   []byte       `json:"token,omitempty"`
	Digests bool         `json:"digests,omitempty"` // read the file digests instead
}

func (c *Catalog) handleImage(_ context.Context, _ string, key ztoc.Digest) (ztoc.BlobRef, error) {
	img, ok := c.images.Peek(key)
	if ok && c.Authz.IsPublic(img.blob.Digest) && !c.Authz.RefusedAnonymous(pinned(img.Image)) {
		return img.blob, nil
	}
	return ztoc.BlobRef{}, peer.ErrNotHere
}

func (c *Catalog) handleInventory(_ context.Context, from string, q inventoryRequest) (r inventory, err error) {
	r = inventory{Indexes: map[ztoc.Digest]ztoc.BlobRef{}, Digests: map[ztoc.Digest]ztoc.BlobRef{}, Slow: c.Node.IsSlow(c.Node.Name)}
	for _, l := range q.Layers {
		if _, err := ztoc.ParseDigest(string(l.Digest)); err != nil {
			return r, fmt.Errorf("%w: %w", peer.ErrProtocol, err)
		}
		index, indexed := layerindex.In(c.Cache.Store).Stat(origin.Descriptor{Digest: l.Digest, Size: l.Size}, layerindex.Trusted)
		complete := c.Cache.IsComplete(l)
		var digests []byte
		if q.Digests {
			digests = c.ownDigests(l.Digest)
		}
		if (indexed || complete || digests != nil) && !c.Authz.IsPublic(l.Digest) && c.Authz.CheckToken(from, q.Token, l) != nil {
			r.Withheld = true
			continue
		}
		if indexed {
			r.Indexes[l.Digest] = index
		}
		if digests != nil {
			r.Digests[l.Digest] = ztoc.BlobRef{Digest: ztoc.DigestOf(digests), Size: int64(len(digests))}
		}
		if complete {
			r.Complete = append(r.Complete, l.Digest)
		}
	}
	if len(r.Indexes)+len(r.Digests) > 0 {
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
	if q.Digests {
		digests := c.ownDigests(l.Digest)
		if q.Offset < 0 || q.Offset >= int64(len(digests)) {
			return nil, peer.ErrNotHere
		}
		return digests[q.Offset:min(q.Offset+indexChunk, int64(len(digests)))], nil
	}
	indexes := layerindex.In(c.Cache.Store)
	index, ok := indexes.Stat(l, layerindex.Trusted)
	if !ok || q.Offset < 0 || q.Offset >= index.Size {
		return nil, peer.ErrNotHere
	}
	p := make([]byte, min(indexChunk, index.Size-q.Offset))
	return p, indexes.ReadAt(l.Digest, layerindex.Trusted, p, q.Offset)
}

func (c *Catalog) handleProfile(_ context.Context, _, key string) ([]byte, error) {
	if b := image.KeptProfile(c.Cache.Store, key); b != nil {
		return b, nil
	}
	return nil, peer.ErrNotHere
}
