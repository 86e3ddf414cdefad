package catalog

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/internal/memo"
	"github.com/muster-hpc/muster/agent/internal/swarm/authz"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/panics"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// Nodes with different credentials cannot compare them, and many registries issue no tokens that they could exchange. A
// node therefore proves its access with samples of every layer, which it reads from the registry:
//
//  1. The sample key is a hash of the manifest, the config and those samples.
//  2. The proof is the node's name, authenticated with that key. It reveals no content and is of no use to another node.
//  3. The verifier computes the same key from its verified layers, or from the registry with its own credentials.
//
// The samples' positions follow from the layer's digest, so a node cannot try again until it gets ones that it can guess.

// These are part of the protocol.
const (
	samplesPerLayer = 4
	sampleSize      = 512
)

// A sample is a range of a layer.
type sample struct {
	layer ztoc.BlobRef
	ztoc.Range
}

type sampleReader func(context.Context, sample) ([]byte, error)

// samplesOf includes the end of the layer, where gzip has a checksum of all its content.
func samplesOf(layer ztoc.BlobRef) []sample {
	if layer.Size <= samplesPerLayer*sampleSize {
		return []sample{{layer, ztoc.Range{End: layer.Size}}}
	}
	last, seed := layer.Size-sampleSize, sha256.Sum256([]byte("samples of "+layer.Digest))
	var list []sample
	for i := range samplesPerLayer - 1 {
		start := int64(binary.BigEndian.Uint64(seed[8*i:]) % uint64(last))
		list = append(list, sample{layer, ztoc.Range{Start: start, End: start + sampleSize}})
	}
	return append(list, sample{layer, ztoc.Range{Start: last, End: layer.Size}})
}

// sampleKey reads the first sample alone, so that read can give up on a registry that ignores ranges.
func sampleKey(ctx context.Context, img origin.Image, read sampleReader) ([]byte, error) {
	var samples []sample
	for _, l := range img.Layers {
		samples = append(samples, samplesOf(l.Ref())...)
	}
	content := make([][]byte, len(samples))
	g, ctx := panics.WithContext(ctx)
	first := make(chan struct{})
	for i, s := range samples {
		g.Go(func() (err error) {
			if i == 0 {
				defer close(first)
			} else {
				<-first
			}
			content[i], err = read(ctx, s)
			return err
		})
	}
	if err := g.Wait(); err != nil {
		return nil, err
	}
	key := sha256.Sum256(slices.Concat(img.Manifest, img.Config, slices.Concat(content...)))
	return key[:], nil
}

func sampleProof(key []byte, node string) []byte {
	mac := hmac.New(sha256.New, key)
	mac.Write([]byte(node))
	return mac.Sum(nil)
}

func pinned(img origin.Image) string { return img.Ref.WithDigest(img.Digest).String() }

func registryReader(repo origin.Repository) sampleReader {
	return func(ctx context.Context, s sample) ([]byte, error) {
		if repo.RangesIgnored() {
			return nil, fmt.Errorf("%w: the registry ignores range requests", origin.ErrUnsupported)
		}
		return authz.ReadSample(ctx, repo, s.layer.Digest, s.Range)
	}
}

// registryKey reads an image's sample key from the registry with some credentials, once for a node's own proof and for
// its checks of other nodes' proofs. It never reads the cache, which may hold another user's layers.
func (c *Catalog) registryKey(ctx context.Context, img origin.Image, secret map[string]string) ([]byte, error) {
	id := ztoc.DigestOf(fmt.Appendf(nil, "samples %q %q", pinned(img), secret))
	return c.proofs.Do(ctx, id, func() ([]byte, time.Duration, error) {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 2*c.Node.Timeout)
		defer cancel()
		repo, err := c.Repository(pinned(img), secret)
		if err != nil {
			return nil, 0, err
		}
		key, err := sampleKey(ctx, img, registryReader(repo))
		return key, proofTTL, err
	})
}

// proveAccess returns this node's proof that the registry serves an image for some credentials.
func (c *Catalog) proveAccess(ctx context.Context, img origin.Image, secret map[string]string) ([]byte, error) {
	key, err := c.registryKey(ctx, img, secret)
	if err != nil {
		return nil, err
	}
	return sampleProof(key, c.Node.Name), nil
}

// checkAccess verifies a peer's proof. secrets are this node's credentials for the image, which it needs only if a layer
// is not verified yet.
func (c *Catalog) checkAccess(ctx context.Context, from string, img origin.Image, got []byte, secrets []map[string]string) error {
	key, err := c.proofs.Do(ctx, ztoc.DigestOf([]byte("sample key "+pinned(img))), func() ([]byte, time.Duration, error) {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 2*c.Node.Timeout)
		defer cancel()
		key, err := sampleKey(ctx, img, c.verifiedSample)
		if err != nil {
			key, err = c.keyFromRegistry(ctx, img, secrets)
		}
		if err != nil {
			return nil, 0, err
		}
		return key, memo.Forever, nil
	})
	if err != nil {
		return authz.ForPeer(err)
	}
	return checkProof(key, from, got)
}

func checkProof(key []byte, from string, got []byte) error {
	if !hmac.Equal(got, sampleProof(key, from)) {
		return fmt.Errorf("%w: node %s has not read the samples from the registry", peer.ErrDenied, from)
	}
	return nil
}

// ProveBlob returns this node's proof that a repository serves it one blob. A mirror's clients name no image.
func (c *Catalog) ProveBlob(ctx context.Context, repo origin.Repository, b ztoc.BlobRef) ([]byte, error) {
	key, err := sampleKey(ctx, onlyLayer(b), registryReader(repo))
	if err != nil {
		return nil, err
	}
	return sampleProof(key, c.Node.Name), nil
}

// CheckBlob verifies a peer's proof against this node's verified copy of the blob.
func (c *Catalog) CheckBlob(ctx context.Context, from string, b ztoc.BlobRef, got []byte) error {
	key, err := sampleKey(ctx, onlyLayer(b), c.verifiedSample)
	if err != nil {
		return authz.ForPeer(err)
	}
	return checkProof(key, from, got)
}

func onlyLayer(b ztoc.BlobRef) origin.Image {
	return origin.Image{Layers: []origin.Descriptor{{Digest: b.Digest, Size: b.Size}}}
}

var errUnverified = errors.New("a layer is not cached and verified")

// verifiedSample reads from the cache. The bytes of an unverified layer may have come from the peer that is being checked.
func (c *Catalog) verifiedSample(_ context.Context, s sample) ([]byte, error) {
	if !c.Cache.IsComplete(s.layer) {
		return nil, errUnverified
	}
	h, err := c.Cache.Open(s.layer)
	if err != nil {
		return nil, err
	}
	defer h.Close()
	if !h.Complete() || !h.Unmodified() {
		return nil, errUnverified
	}
	return h.Bytes(s.Range)
}

// keyFromRegistry computes an image's sample key with the first credentials that work. The registry must confirm the
// manifest, because a forged one could give a layer a size at which its samples can be guessed.
func (c *Catalog) keyFromRegistry(ctx context.Context, img origin.Image, secrets []map[string]string) ([]byte, error) {
	errs := errUnverified
	for _, secret := range secrets {
		repo, err := c.Repository(pinned(img), secret)
		if err == nil {
			err = confirm(ctx, repo, img, "")
		}
		var key []byte
		if err == nil {
			key, err = c.registryKey(ctx, img, secret)
		}
		if err == nil {
			return key, nil
		}
		errs = errors.Join(errs, err)
	}
	return nil, errs
}
