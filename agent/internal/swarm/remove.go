package swarm

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/cachedimage"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

var removeRPC = peer.Question[[]string, control.Removal]{Name: "RemoveImages", Timeout: time.Minute}

const removeFanOut = 128

// leasesReturn is how long running commands take to renew their leases with a restarted agent.
const leasesReturn = 5 * time.Second

// Remove removes images from the caches of some nodes.
func (sw *Swarm) Remove(ctx context.Context, c control.Caller, images []string, hosts []peer.Host) ([]control.Removal, error) {
	if !sw.MayActForOthers(c) || !sw.Node.Scheduler(sw.o.Name) {
		return nil, fmt.Errorf("%w: only root and agent.admins may remove images from agents, on a node in cluster.schedulers", control.ErrRefused)
	}
	results := cluster.FanOut(hosts, removeFanOut, func(h peer.Host) control.Removal {
		return sw.addRemoval(ctx, control.Removal{Host: h.Name}, h, images)
	})
	// A node may know the same image by another name, or only by its digest.
	var digests []string
	byHost := map[string]control.Removal{}
	for _, r := range results {
		digests, byHost[r.Host] = append(digests, slices.Concat(r.Removed, r.InUse)...), r
	}
	digests = slices.Compact(slices.Sorted(slices.Values(digests)))
	return cluster.FanOut(hosts, removeFanOut, func(h peer.Host) control.Removal { return sw.addRemoval(ctx, byHost[h.Name], h, digests) }), nil
}

// addRemoval removes those of the images that a node's result r does not list yet, and returns the extended result.
func (sw *Swarm) addRemoval(ctx context.Context, r control.Removal, h peer.Host, images []string) control.Removal {
	isListed := func(name string) bool { return slices.Contains(r.Removed, name) || slices.Contains(r.InUse, name) }
	images = slices.DeleteFunc(slices.Clone(images), isListed)
	if r.Error != "" || len(images) == 0 {
		return r
	}
	more, err := sw.removeOn(ctx, h, images)
	if err != nil {
		r.Error = err.Error()
	}
	r.Removed, r.InUse = append(r.Removed, more.Removed...), append(r.InUse, more.InUse...)
	r.Matched = append(r.Matched, more.Matched...)
	return r
}

func (sw *Swarm) removeOn(ctx context.Context, h peer.Host, images []string) (r control.Removal, err error) {
	if h.Name == sw.o.Name {
		return sw.handleRemove(ctx, h.Name, images)
	}
	if h.Addr == "" {
		h, err = sw.Node.Lookup(ctx, h.Name)
	}
	if err != nil {
		return r, err
	}
	return peer.Ask(ctx, sw.Node.Client, h, removeRPC, images)
}

func (sw *Swarm) handleRemove(ctx context.Context, from string, names []string) (r control.Removal, _ error) {
	if !sw.Node.Scheduler(from) {
		return r, fmt.Errorf("%w: node %s is not in cluster.schedulers", peer.ErrDenied, from)
	}
	if err := await.Sleep(ctx, leasesReturn-time.Since(sw.began)); err != nil {
		return r, err
	}
	sw.Resolver.ForgetApprovals()
	images, err := sw.o.Store.Images()
	if err != nil {
		return r, err
	}
	needed := map[string]bool{}
	for _, j := range sw.Jobs() {
		manifest, _ := j.resolved()
		if manifest == "" {
			continue
		}
		if j.Claimed() && !j.isIdle() {
			needed[manifest.Hex()] = true
		}
		if !slices.ContainsFunc(images, func(im store.Image) bool { return im.Key == manifest.Hex() }) { // it is arriving, or its job has failed
			images = append(images, store.Image{Key: manifest.Hex(), Reference: j.Request().Image})
		}
	}
	for _, name := range names {
		found := sw.findCached(images, name)
		evicted := sw.forgetEvicted(images, name)
		if evicted != "" {
			r.Removed = append(r.Removed, string(evicted))
		}
		if len(found) > 0 || evicted != "" {
			r.Matched = append(r.Matched, name)
		}
		for _, im := range found {
			digest := "sha256:" + im.Key
			sw.endPrefetches(ztoc.Digest(digest))
			gone := !needed[im.Key] && sw.removeUnused(im)
			if gone {
				sw.removeTraces(ztoc.Digest(digest))
				r.Removed = append(r.Removed, digest)
				sw.Log.Audit("image-removed", "image", im.Reference, "digest", digest, "source", from)
			} else {
				r.InUse = append(r.InUse, digest)
			}
		}
	}
	sw.Node.AnnounceSoon()
	return r, nil
}

func (sw *Swarm) removeTraces(image ztoc.Digest) {
	if err := sw.o.Store.RemoveTraces(image); err != nil {
		sw.Log.Warn("decompressed data of a removed image may remain in the cache", "digest", image, "cause", err)
	}
}

// endPrefetches ends the prefetches of an image, so that their jobs resolve it and ask the site's policy again.
func (sw *Swarm) endPrefetches(image ztoc.Digest) {
	for _, j := range sw.Jobs() {
		if manifest, _ := j.resolved(); manifest != image || j.Claimed() {
			continue
		}
		hasEnded := sw.drop(j)
		if hasEnded {
			sw.ends.add(j.ID, endAbandoned) // its other nodes may still offer the plan
			j.release()
		}
	}
}

// forgetEvicted deletes the tags of an image whose data is gone. A pull policy that prefers the cache would otherwise start that version.
// It returns the manifest's digest if this node has resolved the name to it, so that other nodes can be notified.
func (sw *Swarm) forgetEvicted(cached []store.Image, name string) ztoc.Digest {
	var resolved origin.Image
	digest, _ := ztoc.ParseDigest(name)
	if ref, err := origin.ParseReference(name); err == nil && !ref.IsLocal() {
		resolved, _ = image.Cached(sw.o.Store, ref, "") // without it, a digest may still be known
		digest = cmp.Or(digest, resolved.Digest, ref.Digest)
	}
	if digest == "" || len(cachedimage.Find(cached, string(digest))) > 0 {
		return ""
	}
	sw.removeTraces(digest)
	return resolved.Digest
}

// findCached also finds an image by the digest of its image index, which the records of releases up to 0.3.0 lack.
func (sw *Swarm) findCached(images []store.Image, name string) []store.Image {
	found := cachedimage.Find(images, name)
	ref, err := origin.ParseReference(name)
	if len(found) > 0 || err != nil {
		return found
	}
	img, err := image.Cached(sw.o.Store, ref, "")
	if err != nil {
		return nil
	}
	return cachedimage.Find(images, string(img.Digest))
}

// removeUnused reports whether an image is gone. Finished stages without a mount, and idle mounts, give way.
func (sw *Swarm) removeUnused(im store.Image) bool {
	for _, j := range sw.Jobs() {
		if manifest, _ := j.resolved(); manifest != "" && manifest.Hex() == im.Key && j.isIdle() {
			_ = sw.End(j) // otherwise its blobs stay open
		}
	}
	_ = sw.o.Store.Unpin(im.Key) // otherwise the image stays
	gone := sw.o.Store.RemoveUnused(im.Key)
	hadIdle := sw.Owner.AnyIdle()
	for !gone && sw.Owner.AnyIdle() {
		sw.Owner.RemoveOldestIdle()
		gone = sw.o.Store.RemoveUnused(im.Key)
	}
	for began := time.Now(); !gone && hadIdle && time.Since(began) < stepExitWait; { // a mount's server closes its blobs as it exits
		time.Sleep(stepExitWait / 10)
		gone = sw.o.Store.RemoveUnused(im.Key)
	}
	return gone
}

// isIdle reports whether a job has failed, or has only filled the cache.
func (j *Job) isIdle() bool {
	state := j.Progress.State()
	hasFilledCache := state.Ready == control.Complete && j.Claimed() && !j.traits().Mounts
	isOver := hasFilledCache || state.Phase == control.PhaseFailed
	return isOver && !j.hasReaders()
}
