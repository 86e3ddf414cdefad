package resolve

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/swarm/authz"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/cachedimage"
	"github.com/muster-hpc/muster/internal/outage"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// Each job has its own resolver, so the node that last heard from the registry is seldom the one that resolves during
// an outage. Every node therefore records which image each user's last job got for a reference, and with which
// indexes. That record rests on another node's assertion: it only lets the same user run the same image again, and never
// yields a signed token.

func (r *Resolver) lastUse(q Request) outage.LastUse {
	ref, _ := origin.ParseReference(q.Image) // validated with the request
	return outage.LastUseOf(r.Image.Store, q.UID, ref, q.Platform)
}

// RecordUse notes the image of a job that has started, if its resolver has signed that the registry accepted the user.
// It also keeps the layer indexes that the spec names: without them, an image that was read lazily or from an earlier
// version would have to be downloaded whole.
func (r *Resolver) RecordUse(q Request, p *Plan, img origin.Image) {
	if signer, _ := r.Authz.SignerOf(p.Spec); signer == "" || img.Ref.IsLocal() || q.ForCopy {
		return
	}
	indexes, scope := layerindex.In(r.Image.Store), layerindex.Job(r.lastUse(q).Key)
	for _, n := range p.Layers {
		if b := p.Spec.Blobs[n]; b.Ztoc != "" && !indexes.Has(b.Digest, layerindex.Trusted) {
			_ = indexes.Delete(b.Digest, scope) // the attached index may have been corrected
			indexes.Promote(b.Digest, layerindex.Content(b.Ztoc), scope)
		}
	}
	r.lastUse(q).Record(img.Digest)
	r.KeepRecords(q, p, img)
}

// KeepRecords adds what a start needs during an outage to the cache's record of an image, if there is one.
func (r *Resolver) KeepRecords(q Request, p *Plan, img origin.Image) {
	var files []store.File
	for _, key := range cachedimage.RefKeys(img, img.Ref, q.Platform) {
		files = append(files, store.File{Kind: store.KindRef, Key: key})
	}
	for _, n := range p.Layers {
		files = append(files, authz.ProvenanceFile(p.Spec.Blobs[n].BlobRef))
	}
	r.lastUse(q).KeepWith(img.Digest, files...)
}

// ReplacedBy returns the version that this node last gave the user, if the user has begun to use another one later. Otherwise it returns "".
func (r *Resolver) ReplacedBy(q Request, other ztoc.Digest, since time.Time) ztoc.Digest {
	last := r.lastUse(q)
	if other == "" || other == last.Digest() || !since.After(last.Since()) {
		return ""
	}
	return last.Digest()
}

// HasStarted reports whether a request names by its digest the version that this node last gave the user.
func (r *Resolver) HasStarted(q Request) bool {
	ref, _ := origin.ParseReference(q.Image) // validated with the request
	ofTag := outage.LastUseOf(r.Image.Store, q.UID, ref.WithDigest(""), q.Platform)
	return ref.Digest != "" && slices.Contains([]ztoc.Digest{ofTag.Digest(), r.lastUse(q).Digest()}, ref.Digest)
}

// usableOffline reports whether the user may have a cached image without the registry's confirmation.
func (r *Resolver) usableOffline(q Request, img origin.Image) bool {
	return q.UID == 0 || r.Authz.ImageAllowed(pinned(img), q.UID) || r.lastUse(q).Digest() == img.Digest
}

// refuseUnconfirmed is called when the registry is unreachable and usableOffline has denied the user the cached image. It
// writes an audit log entry, and returns the error to show to the user.
func (r *Resolver) refuseUnconfirmed(q Request) error {
	r.Node.Log.Audit("refused", "job", q.Job, "image", q.Image, "uid", q.UID, "cause", "the registry is unreachable")
	return fmt.Errorf("image %s: %w: cannot check whether uid %d has access; try again later", q.Image, origin.ErrUnreachable, q.UID)
}

// imageOptions are the node's options with what lets q fall back on the cache.
func (r *Resolver) imageOptions(q Request) image.Options {
	o := r.Image
	o.LastDigest, o.Job = r.lastUse(q).Digest(), r.lastUse(q).Key
	o.UsableOffline = func(img origin.Image) bool {
		return r.usableOffline(q, img) && outage.IsWanted(img, q.Wanted) && !q.ForCopy // a pull needs a confirmed tag
	}
	o.RefuseUnusable = true
	return o
}

// checkOutage returns an error if another of the job's resolvers reaches the registry and does not get the cached image
// from it. Then only this node lacks a route, and the job fails over instead of running an outdated image. It also refuses q.Outdated.
func (r *Resolver) checkOutage(ctx context.Context, q Request, cached origin.Image) error {
	if cached.Ref.Digest != "" {
		return nil
	}
	outdated := fmt.Errorf("image %s: %w from node %s, whose cached version is outdated", q.Image, origin.ErrUnreachable, r.Node.Name)
	if cached.Digest == q.Outdated {
		return outdated
	}
	ctx, cancel := context.WithTimeout(ctx, r.Node.Timeout)
	defer cancel()
	others := slices.DeleteFunc(r.resolvers(q.specJob(), q), func(name string) bool { return name == r.Node.Name })
	disagrees := cluster.FanOut(others, len(others), func(name string) bool {
		got, err := cluster.Ask(ctx, r.Node, q.host(name), probeRPC, probeRequest{planner.Version, q.Image, q.Platform, q.Secret})
		switch {
		case err != nil:
			return false
		case got.Error != nil:
			return got.Error.Code == control.CodeNotFound || got.Error.Code == control.CodeUnauthorized
		}
		cancel() // one answer of the registry is enough
		return got.Digest != cached.Digest
	})
	if !slices.Contains(disagrees, true) {
		return nil
	}
	return outdated
}
