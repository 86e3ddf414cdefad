package containerd

import (
	"context"
	"fmt"
	"slices"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/daemon/containerd/client"
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/snapshotter"
	"github.com/muster-hpc/muster/internal/await"
)

// admitContainer keeps a container from starting on another image's layer or index. containerd shares a snapshot between all images
// with its diff IDs, and does not say which image a container is of. So the result applies to all containers on the snapshot.
func (c images) admitContainer(ctx context.Context, t snapshotter.Tree) (snapshotter.Tree, error) {
	img := c.pins.get(t.Image).image.Lowest(t.Layers)
	unverified := slices.DeleteFunc(slices.Clone(img.Layers), c.isVerified)
	isPublished := c.hasPublishedIndex(t, img)
	_, wrong := c.diffIDs.firstWrong(img) // Mount refuses such a tree
	isSafe := len(unverified) == 0 && !isPublished
	if isSafe || wrong != nil {
		return t, nil
	}
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	defer c.usage.hold(t.Image)()
	records, err := c.containerd.Records(ctx)
	if err != nil {
		why := fmt.Sprintf("containerd's images cannot be listed (%v)", err)
		t.BuiltIndexes = isPublished
		return t, c.await(ctx, t, unverified, why)
	}
	records = slices.DeleteFunc(records, func(r client.Record) bool { return !r.BeginsWith(img.DiffIDs) })
	t.BuiltIndexes = isPublished && slices.ContainsFunc(records, func(r client.Record) bool { return c.distrusts(r, t, img) })
	contested := slices.DeleteFunc(replacedLayers(img, records), c.isVerified)
	if len(contested) == 0 && !t.BuiltIndexes {
		return t, nil
	}
	return t, c.await(ctx, t, contested, "another image shares its snapshot")
}

func (c images) isVerified(l origin.Descriptor) bool { return c.diffIDs.of(l) != "" }

// hasPublishedIndex reports whether the mount of a tree of img may depend on an index that this node has neither built nor confirmed.
func (c images) hasPublishedIndex(t snapshotter.Tree, img origin.Image) bool {
	cached := layerindex.In(c.Store)
	others := []layerindex.Scope{layerindex.Job(c.requestOf(t).ID()), layerindex.Repository(img.Ref), layerindex.Covered(img)}
	return slices.ContainsFunc(img.Layers, func(l origin.Descriptor) bool {
		has := func(scope layerindex.Scope) bool { return cached.Has(l.Digest, scope) }
		return !has(layerindex.Trusted) || slices.ContainsFunc(others, has)
	})
}

// distrusts reports whether the containers of r mount the tree t of img, although r could not have used img's published indexes.
func (c images) distrusts(r client.Record, t snapshotter.Tree, img origin.Image) bool {
	hasOwnTree := slices.ContainsFunc(c.pins.records(), func(p pinRecord) bool {
		return len(p.pinned().Layers) >= len(r.Layers) && r.BeginsWith(p.image.Lowest(len(r.Layers)).DiffIDs)
	})
	if len(r.Layers) > len(img.Layers) && hasOwnTree {
		return false
	}
	trustsAttached := func(q resolve.Request) bool { return c.Swarm.Resolver.IndexTrust(q) == image.TrustAttached }
	named, _ := origin.ParseReference(r.Name) // an invalid name is in no repository
	trustsRepository := named.Name() == img.Ref.Name() && trustsAttached(resolve.Request{Image: r.Name})
	coversIndexes := !trustsAttached(c.requestOf(t)) && slices.Contains(r.Manifests, img.Digest)
	return !trustsRepository && !coversIndexes
}

// replacedLayers returns the layers of img in whose place one of the images has another blob. They must have img's diff IDs.
func replacedLayers(img origin.Image, others []client.Record) (layers []origin.Descriptor) {
	for _, other := range others {
		for i, l := range img.Layers {
			if other.Layers[i].Digest != l.Digest {
				layers = append(layers, l)
			}
		}
	}
	return layers
}

// await downloads a tree until some of its layers are verified and, for t.BuiltIndexes, until it is mounted.
func (c images) await(ctx context.Context, t snapshotter.Tree, layers []origin.Descriptor, why string) error {
	q := c.request(t)
	q.Ready = control.Complete // the layers of a rebuilt image would otherwise stay incomplete
	j, err := c.Swarm.Begin(q)
	if err != nil {
		return err
	}
	defer j.BeginWait(q)()
	notYet := func(what string) error {
		return fmt.Errorf("%s is not verified yet, and %s; try again when it has been downloaded", what, why)
	}
	for _, l := range layers {
		for !c.isVerified(l) { // verifyLayers hashes it
			if await.Sleep(ctx, blob.PollInterval) != nil {
				return notYet("layer " + string(l.Digest))
			}
		}
	}
	if !t.BuiltIndexes {
		return nil
	}
	_, err = j.Until(ctx, func(s control.HostState) bool { return s.Mount != "" || s.Done() }) // Mount reports a failure
	if err != nil {
		return notYet("its index")
	}
	return nil
}
