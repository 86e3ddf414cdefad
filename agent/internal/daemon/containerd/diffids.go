package containerd

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"maps"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/daemon/containerd/client"
	"github.com/muster-hpc/muster/agent/internal/memo"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/snapshotter"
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

// awaitVerified keeps a container from starting on a snapshot whose layer may be another than that of the container's image.
// containerd does not say which image a container is of, so all containers on such a snapshot wait. Mount then refuses a wrong one.
func (c images) awaitVerified(ctx context.Context, t snapshotter.Tree) error {
	img := c.pins.get(t.Image).image.Lowest(t.Layers)
	isVerified := func(l origin.Descriptor) bool { return c.diffIDs.of(l) != "" }
	doubtful := slices.DeleteFunc(slices.Clone(img.Layers), isVerified)
	if _, wrong := c.diffIDs.firstWrong(img); len(doubtful) == 0 || wrong != nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	why := "another image gives its diff ID to a different layer"
	others, err := c.containerd.Layers(ctx)
	if err != nil {
		why = fmt.Sprintf("containerd's images cannot be listed (%v)", err)
	} else {
		doubtful = slices.DeleteFunc(contested(img, maps.Values(others)), isVerified)
	}
	if len(doubtful) == 0 {
		return nil
	}

	defer c.usage.hold(t.Image)()
	q := c.request(t)
	q.Ready = control.Complete // the layers of a rebuilt image would otherwise stay incomplete
	j, err := c.Swarm.Begin(q)
	if err != nil {
		return err
	}
	defer j.BeginWait(q)()
	for _, l := range doubtful {
		for !isVerified(l) { // verifyLayers hashes it
			if await.Sleep(ctx, blob.PollInterval) != nil {
				return fmt.Errorf("layer %s is not verified yet, and %s; try again when it has been downloaded", l.Digest, why)
			}
		}
	}
	return nil
}

// contested returns the layers of img in whose place an image with the same lowest diff IDs has another blob.
func contested(img origin.Image, others iter.Seq[[]client.Layer]) (layers []origin.Descriptor) {
	hasDiffID := func(l client.Layer, id ztoc.Digest) bool { return l.DiffID == id }
	for other := range others {
		if !slices.EqualFunc(other[:min(len(other), len(img.DiffIDs))], img.DiffIDs, hasDiffID) {
			continue
		}
		for i, l := range img.Layers {
			if other[i].Digest != l.Digest {
				layers = append(layers, l)
			}
		}
	}
	return layers
}
