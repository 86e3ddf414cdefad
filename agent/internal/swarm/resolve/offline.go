package resolve

import (
	"cmp"
	"context"
	"os"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/swarm/authz"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/cachedimage"
	"github.com/muster-hpc/muster/internal/outage"
	"github.com/muster-hpc/muster/internal/sitepolicy"
	"github.com/muster-hpc/muster/ztoc"
)

// A resolver does without the registry only for a digest, or for a tag if the request's pull policy prefers the cache. The user must
// have been allowed that image before.
//
// Each job has its own resolver, so the node that last heard from the registry is seldom the next one to resolve. Every node
// therefore records which version each user's jobs have got, and with which indexes. That record rests on another node's assertion:
// it only lets the same user run the same image again, and never yields a signed token.

func (q Request) ref() origin.Reference {
	ref, _ := origin.ParseReference(q.Image) // validated with the request
	return ref
}

func (r *Resolver) usersTag(q Request) outage.Tag {
	return outage.TagOf(r.Image.Store, q.UID, q.ref(), q.Platform)
}

// newest returns the newest version of q's image that the user's jobs, the caller or this node's own lookups have seen.
func (r *Resolver) newest(q Request) outage.Version {
	if d := q.ref().Digest; d != "" {
		return outage.Version{Digest: d}
	}
	own := outage.TagOf(r.Image.Store, uint32(os.Geteuid()), q.ref(), q.Platform) // see image.Resolve
	return outage.Newest(r.usersTag(q).Version(), q.Known, own.Version())
}

// RecordUse notes the image of a job that has started, if its resolver has signed that the registry accepted the user.
// It also keeps the layer indexes that the spec names: without them, an image that was read lazily or from an earlier
// version would have to be downloaded whole.
func (r *Resolver) RecordUse(q Request, p *Plan, img origin.Image) {
	if signer, _ := r.Authz.SignerOf(p.Spec); signer == "" || img.Ref.IsLocal() {
		return
	}
	tag := r.usersTag(q)
	indexes, scope := layerindex.In(r.Image.Store), layerindex.Job(r.usersIndexes(q, img.Digest))
	for _, n := range p.Layers {
		if b := p.Spec.Blobs[n]; b.Ztoc != "" && !indexes.Has(b.Digest, layerindex.Trusted) {
			_ = indexes.Delete(b.Digest, scope) // the attached index may have been corrected
			indexes.Promote(b.Digest, layerindex.Content(b.Ztoc), scope)
		}
	}
	var confirmed time.Time
	if !q.Pull.PrefersCache() && q.Array == "" { // an array keeps the version of its first job
		// A signature has whole seconds, and the resolver's clock may be ahead.
		confirmed = time.Now().Add(-max(0, time.Since(r.Authz.SignedAt(p.Spec))-time.Second))
	}
	tag.Learn(outage.Version{Digest: img.Digest, Confirmed: confirmed})
	r.KeepRecords(q, p, img)
}

// resolvesTag reports whether the registry must say what the request's image is.
func (q Request) resolvesTag() bool { return q.ref().Digest == "" && !q.Pull.PrefersCache() }

// recordFailure erases what the registry's answer to a request has disproved: the user's access, or the tag.
func (r *Resolver) recordFailure(q Request, err error) {
	if err == nil || q.ref().IsLocal() {
		return
	}
	if r.code(err) == control.CodeNotFound && q.resolvesTag() {
		r.usersTag(q).Forget()
	}
	if r.code(err) != control.CodeUnauthorized || sitepolicy.IsRefusal(err) {
		return
	}
	if q.Anonymous() {
		r.Authz.RefuseAnonymous(q.Image)
	}
	if !q.Announced { // an announcement lacks the user's credentials
		r.Authz.RefuseUser(q.Image, q.UID)
		r.usersTag(q).Forget() // the record of a pinned image would outlast the refusal's
	}
}

// KeepRecords adds what a start needs without the registry to the cache's record of an image, if there is one.
func (r *Resolver) KeepRecords(q Request, p *Plan, img origin.Image) {
	var files []store.File
	for _, key := range cachedimage.RefKeys(img, img.Ref, q.Platform) {
		files = append(files, store.File{Kind: store.KindRef, Key: key})
	}
	for _, n := range p.Layers {
		files = append(files, authz.ProvenanceFile(p.Spec.Blobs[n].BlobRef))
	}
	r.usersTag(q).KeepWith(img.Digest, files...)
}

// HasStarted reports whether a request names by its digest the newest version that this node has given the user.
func (r *Resolver) HasStarted(q Request) bool {
	ref := q.ref()
	ofTag := outage.TagOf(r.Image.Store, q.UID, ref.WithDigest(""), q.Platform)
	return ref.Digest != "" && slices.Contains([]ztoc.Digest{ofTag.Version().Digest, r.usersTag(q).Version().Digest}, ref.Digest)
}

// isAllowed reports whether this node has cached a version of q's image that the user may have without the registry's confirmation.
func (r *Resolver) isAllowed(q Request, ref origin.Reference, version ztoc.Digest) bool {
	img, err := image.CachedVersion(r.Image.Store, ref, version, q.Platform)
	if err != nil {
		return false
	}
	var approved time.Time
	last := r.usersTag(q).Version()
	if last.Digest == img.Digest {
		approved = last.Confirmed
	}
	hasRun := last.Digest == img.Digest || q.UID == 0
	mayRunAgain := hasRun && !r.Authz.RefusedSince(q.Image, q.UID, approved)
	return mayRunAgain || r.Authz.ImageAllowed(pinned(img), q.UID)
}

// startsWithoutRegistry reports whether this node can resolve q from its cache.
func (r *Resolver) startsWithoutRegistry(q Request) bool {
	return !q.resolvesTag() && r.isAllowed(q, q.ref(), r.newest(q).Digest)
}

// Current returns the manifest that q would get now. It returns "" unless this node or a seed finds that out promptly.
func (r *Resolver) Current(ctx context.Context, q Request) ztoc.Digest {
	ctx, cancel := context.WithTimeout(ctx, r.Node.Timeout)
	defer cancel()
	if !r.Node.IsSeed() && !r.startsWithoutRegistry(q) {
		var found ztoc.Digest
		for _, check := range r.CheckSeeds(ctx, q) {
			found = cmp.Or(found, check.Digest)
		}
		return found
	}
	o, err := r.imageOptions(q, q.ref())
	if err != nil {
		return ""
	}
	o.Repo, err = r.Repository(q.Image, q.Secret)
	if err != nil {
		return ""
	}
	img, _ := image.Resolve(ctx, o) // staging reports the error
	return img.Digest
}

// imageOptions returns the node's options with those that resolve ref for q. ref is q's image, or the version of its array.
func (r *Resolver) imageOptions(q Request, ref origin.Reference) (image.Options, error) {
	o, newest := r.Image, r.newest(q).Digest
	o.Platform, o.LastDigest, o.Trust, o.Job = q.Platform, newest, r.IndexTrust(q), r.usersIndexes(q, newest)
	o.Contact = outage.ContactOf(r.Image.Store, ref)
	o.Contact.HasFallback = func() bool { return q.OwnFiles } // a command tries by itself next
	prefersCache := q.Pull.PrefersCache() && !ref.IsLocal()
	isCallers := newest != "" && newest == q.Known.Digest && ref.Digest == ""
	switch {
	case q.Pulled:
	case prefersCache && r.startsWithoutRegistry(q):
		o.Version = newest
	case prefersCache && q.Pull == control.PullNever:
		return o, control.NeverPulled(q.Image)
	case prefersCache && isCallers:
		o.Version, o.Access = newest, image.AccessRequired
	case r.isAllowed(q, ref, ref.Digest):
		o.Access = image.AccessIfAvailable
	default:
		o.Access = image.AccessRequired
	}
	return o, nil
}
