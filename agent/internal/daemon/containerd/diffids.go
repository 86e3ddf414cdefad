package containerd

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/memo"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	// noDiffID is recorded for a blob that is not a layer archive.
	noDiffID = "none"
	// hashRetry is the pause after a layer could not be hashed, as when its cached copy is damaged.
	hashRetry = time.Minute
	// hashSpan keeps the index small that ztoc.Build makes on the way.
	hashSpan = 4 << 20
)

// diffIDs knows the true diff IDs of the layers that this node has decompressed. containerd names snapshots by the diff
// IDs in an image's config, across repositories, and leaves it to whoever unpacks a layer to verify them.
type diffIDs struct {
	cache  *blob.Cache
	known  memo.Map[ztoc.Digest, ztoc.Digest] // by blob
	failed memo.Map[ztoc.BlobRef, bool]
}

func diffIDFile(layer ztoc.Digest) store.File {
	return store.File{Kind: store.KindRef, Key: store.Key("diff ID of " + string(layer))}
}

// of returns a layer's true diff ID, or "" if that is not known yet.
func (d *diffIDs) of(l origin.Descriptor) ztoc.Digest {
	if l.Content.Format != 0 { // it is mounted as it is
		return l.Digest
	}
	id, ok := d.known.Get(l.Digest)
	if ok {
		return id
	}
	file := diffIDFile(l.Digest)
	text, _ := d.cache.ReadFile(file.Kind, file.Key, 128)
	if _, err := ztoc.ParseDigest(string(text)); err != nil && string(text) != noDiffID {
		return ""
	}
	d.known.Put(l.Digest, ztoc.Digest(text), memo.Forever)
	return ztoc.Digest(text)
}

// firstWrong returns an error and the position of the lowest layer whose diff ID is known to be wrong.
func (d *diffIDs) firstWrong(img origin.Image) (int, error) {
	for i, l := range img.Layers {
		if id, claim := d.of(l), img.DiffIDs[i]; id != "" && claim != "" && id != claim {
			return i, fmt.Errorf("%w: the config of %s gives layer %s the diff ID %s, but it has %s", ztoc.ErrMismatch, img.Ref, l.Digest, claim, id)
		}
	}
	return 0, nil
}

// admit returns an error if an image must be left to containerd, which verifies what it unpacks: a diff ID is wrong, or
// contradicts another image's. It hashes small cached layers first, which delays a pull little.
func (d *diffIDs) admit(ctx context.Context, img origin.Image, others []pinRecord) error {
	claims := map[ztoc.Digest]ztoc.Digest{}
	for _, r := range others {
		for i, l := range r.image.Layers {
			claims[l.Digest] = r.image.DiffIDs[i]
		}
	}
	for i, l := range img.Layers {
		if l.Size < image.WholeBelow {
			_ = d.learn(ctx, l) // it is tried again in the background
		}
		if claim, ok := claims[l.Digest]; ok && claim != img.DiffIDs[i] && d.of(l) == "" {
			return fmt.Errorf("another image gives layer %s the diff ID %s, not %s", l.Digest, claim, img.DiffIDs[i])
		}
	}
	_, err := d.firstWrong(img)
	return err
}

// learn hashes a layer, unless it is incomplete or its diff ID is known.
func (d *diffIDs) learn(ctx context.Context, l origin.Descriptor) error {
	if d.of(l) != "" || d.failed.Has(l.Ref()) || d.cache.Store.Present(l.Ref()) < l.Size {
		return nil
	}
	id, err := d.hash(ctx, l)
	if err != nil {
		d.failed.Put(l.Ref(), true, hashRetry)
		return err
	}
	d.known.Put(l.Digest, id, memo.Forever)
	file := diffIDFile(l.Digest)
	return d.cache.Store.PutBytes(file.Kind, file.Key, []byte(id))
}

// hash also checks the blob's digest, so that damage in the cache is not taken for a wrong diff ID.
func (d *diffIDs) hash(ctx context.Context, l origin.Descriptor) (ztoc.Digest, error) {
	body, err := d.cache.Section(l.Ref(), ztoc.Range{End: l.Size})
	if err != nil {
		return "", err
	}
	defer body.Close()
	_, sums, err := ztoc.Build(await.Reader(ctx, body), ztoc.BuildOptions{Want: l.Digest, HashInflated: true, SpanSize: hashSpan, Cores: 1})
	switch {
	case err == nil, errors.Is(err, ztoc.ErrNoRestart):
		return sums.DiffID, nil
	case errors.Is(err, ztoc.ErrMismatch), errors.Is(err, ztoc.ErrTooLarge): // these also wrap the next two, with no digest confirmed
	case errors.Is(err, ztoc.ErrInvalid), errors.Is(err, ztoc.ErrUnsupported):
		return noDiffID, nil
	}
	return "", err
}

// verifyLayers hashes the layers of containerd's images whose download has ended, one at a time.
func (c images) verifyLayers(ctx context.Context) {
	for _, r := range c.pins.records() {
		for _, l := range r.pinned().Layers {
			if err := c.diffIDs.learn(ctx, l); err != nil && ctx.Err() == nil {
				c.Log.Warn("cannot verify a layer's diff ID", "image", r.Name, "layer", l.Digest, "cause", err)
			}
		}
	}
}
