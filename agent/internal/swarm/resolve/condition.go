package resolve

import (
	"context"
	"slices"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/ztoc"
)

// checkCondition declines a lease whose control.LeaseCondition forbids the download of img.
func (r *Resolver) checkCondition(ctx context.Context, q Request, img origin.Image) error {
	if q.Condition.CachedOnly && len(r.missingLayers(img)) > 0 {
		return control.Decline(img.Digest)
	}
	// The caller needs the agent if the caller's caches lack a layer. It also needs the agent to resolve the image name if this node
	// cannot reach the registry (only seed nodes can).
	if !q.callerHas(img) || !r.Node.Seed(r.Node.Name) {
		return nil
	}
	missing := r.missingLayers(img)
	holders := r.Node.Holders(ctx, missing...)
	if slices.ContainsFunc(missing, func(d ztoc.Digest) bool { return len(holders[d]) == 0 }) {
		r.recordDeclined(q, img)
		return control.Decline(img.Digest)
	}
	return nil
}

// callerHas reports whether the process that requests the lease has cached all layers of img.
func (q Request) callerHas(img origin.Image) bool {
	return !slices.ContainsFunc(img.Layers, func(l origin.Descriptor) bool { return !q.Condition.HasBlob(l.Digest) })
}

func (r *Resolver) missingLayers(img origin.Image) (missing []ztoc.Digest) {
	for _, l := range img.Layers {
		if r.Catalog.Cache.Present(l.Ref()) < l.Size {
			missing = append(missing, l.Digest)
		}
	}
	return missing
}

// IsCached reports whether this node has cached all layers of the requested image. It checks the image's last known version, and does not
// contact the registry.
func (r *Resolver) IsCached(q Request) bool {
	ref, _ := origin.ParseReference(q.Image) // q.Image was checked when the request was validated
	isComplete := func(ref origin.Reference) bool {
		img, err := image.Cached(r.Image.Store, ref, q.Platform)
		return err == nil && len(r.missingLayers(img)) == 0
	}
	// Also look the image up by its last known digest, because only the node that resolved a tag caches the image under that tag.
	last := r.lastUse(q).Digest()
	return isComplete(ref) || last != "" && isComplete(ref.WithDigest(last))
}
