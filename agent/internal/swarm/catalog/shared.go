package catalog

import (
	"bytes"
	"context"
	"crypto/hmac"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// A resolver reads some blobs whole before its job has a plan: an index that is attached to the image, and the small
// layers that it omits. They are a few percent of the image, so a hundred separate jobs would take several images'
// worth from the registry. Their resolvers therefore share them along a tree of the pull directory. The registry has
// named the digests, so no peer has to be trusted.

// awaitBlobRPC waits for a resolver's download, and returns the token that is needed to read the blob, if any.
var awaitBlobRPC = peer.Question[awaitBlobRequest, []byte]{Name: "AwaitBlob", Timeout: 2 * time.Minute}

const (
	minShared   = 4 << 10 // a smaller blob costs the registry about as much as its manifest
	downloadTTL = 5 * time.Minute
	minPeerRate = 10 << 20 // bytes per second that are allowed for, on top of the short timeout
)

type awaitBlobRequest struct {
	Pull    string       `json:"pull"`
	Blob    ztoc.BlobRef `json:"blob"`
	Proof   []byte       `json:"proof,omitempty"`   // of credentials
	Samples []byte       `json:"samples,omitempty"` // overrides Proof, between nodes with different credentials
}

// A download is a resolver's read of a blob.
type download struct {
	blob   ztoc.BlobRef
	image  origin.Image
	secret map[string]string
	done   chan struct{} // closed when cached is final
	cached bool          // with content that this download obtained
}

// Shared returns a blob of an image, from an earlier resolver or else by calling fromRegistry.
func (s *Search) Shared(
	ctx context.Context, img origin.Image, ref ztoc.BlobRef, fromRegistry func() ([]byte, error),
) (b []byte, err error) {
	c := s.c
	isLayer := slices.ContainsFunc(img.Layers, func(l origin.Descriptor) bool { return l.Digest == ref.Digest })
	isTinyAttachment := ref.Size < minShared && !isLayer // a layer is kept below, which marks a public one as such for peers
	if isTinyAttachment || c.Node.Gossip() == nil {
		return fromRegistry()
	}
	id, d := rand.Text(), &download{blob: ref, image: img, secret: s.job.Secret, done: make(chan struct{})}
	defer close(d.done)
	var earlier []cluster.Pull
	if ref.Size >= minShared {
		c.downloads.Store(id, d)
		time.AfterFunc(downloadTTL, func() { c.downloads.Delete(id) }) // it has credentials
		earlier = s.earlierPulls(ctx, id, cluster.PullKey(img.Ref.Registry, ref.Digest))
	}
	if b = s.fromEarlier(ctx, d, earlier); b == nil {
		if b, err = fromRegistry(); err != nil {
			return nil, err
		}
	}
	d.cached = c.keep(d, b)
	return b, nil
}

func (s *Search) fromEarlier(ctx context.Context, d *download, pulls []cluster.Pull) []byte {
	n := s.c.Node
	ctx, cancel := n.WithGrace(ctx, n.Timeout+time.Duration(d.blob.Size/minPeerRate)*time.Second)
	defer cancel()
	q := awaitBlobRequest{Blob: d.blob}
	if len(pulls) > 0 && len(d.secret) > 0 {
		q.Proof = s.c.proof(n.Name, d.image, d.secret)
	}
	for _, p := range pulls {
		q.Pull = p.ID
		token, err := askEarlier(ctx, s, p.Node, awaitBlobRPC, q)
		if errors.Is(err, peer.ErrDenied) && q.Proof != nil && q.Samples == nil {
			q.Samples, err = s.c.proveAccess(ctx, d.image, d.secret)
			if err == nil {
				token, err = askEarlier(ctx, s, p.Node, awaitBlobRPC, q)
			}
		}
		if err == nil {
			var b []byte
			resume := s.askingPeers()
			b, err = s.reader(token).Blob(ctx, d.blob, d.blob.Size, p.Node)
			resume()
			if err == nil {
				return b
			}
		}
		n.Log.Debug("cannot get a blob from a peer", "host", p.Node.Name, "blob", d.blob.Digest, "cause", err)
		// Mark the peer as unresponsive only after a timeout. A cancellation is not the peer's fault, and the job may still need other
		// blobs from that peer.
		if errors.Is(context.Cause(ctx), context.DeadlineExceeded) {
			s.silent.Mark(p.Node.Name, cluster.Unresponsive)
		}
		if ctx.Err() != nil {
			break
		}
	}
	return nil
}

// keep caches a download's verified content for later resolvers.
func (c *Catalog) keep(d *download, content []byte) (cached bool) {
	h, err := c.Cache.Open(d.blob)
	if err != nil {
		return false
	}
	defer h.Close()
	lease := c.Authz.Begin(h, d.image.Ref.Registry)
	defer lease.End()
	if c.Authz.Flush(); h.WriteAt(content, 0) != nil {
		return false
	}
	stored, err := h.Bytes(h.Whole())
	if err != nil || !bytes.Equal(stored, content) { // blocks that were already cached are not rewritten
		return false
	}
	if lease.Verified(); len(d.secret) == 0 {
		lease.Publish()
	}
	return true
}

func (c *Catalog) handleAwaitBlob(ctx context.Context, from string, q awaitBlobRequest) ([]byte, error) {
	if _, err := ztoc.ParseDigest(string(q.Blob.Digest)); err != nil {
		return nil, fmt.Errorf("%w: %w", peer.ErrProtocol, err)
	}
	v, ok := c.downloads.Load(q.Pull)
	switch {
	case !ok && c.Authz.IsPublic(q.Blob.Digest):
		return nil, nil
	case !ok:
		return nil, peer.ErrNotHere
	}
	d := v.(*download)
	if err := c.mayAwait(ctx, from, d, q); err != nil {
		return nil, err
	}
	if err := await.Chan(ctx, d.done); err != nil {
		return nil, err
	}
	if !d.cached {
		return nil, peer.ErrNotHere
	}
	return c.Authz.SignBlob(from, d.image.Ref.String(), d.blob), nil
}

// mayAwait checks that a peer has access to the image of a download.
func (c *Catalog) mayAwait(ctx context.Context, from string, d *download, q awaitBlobRequest) error {
	switch {
	case d.blob != q.Blob:
		return fmt.Errorf("%w: that pull is of another blob", peer.ErrDenied)
	case len(d.secret) == 0:
		return nil
	case q.Samples != nil:
		return c.checkAccess(ctx, from, d.image, q.Samples, []map[string]string{d.secret})
	case !hmac.Equal(q.Proof, c.proof(from, d.image, d.secret)):
		return fmt.Errorf("%w: node %s does not have these credentials", peer.ErrDenied, c.Node.Name)
	}
	return nil
}
