package image

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/cachedimage"
	"github.com/muster-hpc/muster/internal/outage"
	"github.com/muster-hpc/muster/ztoc"
)

// Resolve does only the first step of Open.
func Resolve(ctx context.Context, opts Options) (origin.Image, error) {
	o := opts.withDefaults()
	file := o.cacheFile()
	defer file.close()
	r, err := o.resolve(ctx)
	return r.Image, err
}

// A resolution is a resolved image and how it was obtained.
type resolution struct {
	origin.Image
	offline bool  // from the cache, because the registry is unavailable
	fetched int64 // bytes
}

// resolve resolves the reference to an image, and caches the result. If a version of the image is already cached, package
// outage decides whether to use the cached version.
func (o Options) resolve(ctx context.Context) (resolution, error) {
	ref := o.Repo.Reference()
	last, recorded, err := o.lastVersion(ref)
	r := outage.Result{Image: last}
	switch {
	case err != nil:
		r.Fetched = true
		r.Image, err = o.Repo.Resolve(ctx, o.Platform)
	case ref.Digest == "" || o.AskAlways: // a digest never changes its meaning
		r, err = outage.Resolve(ctx, o.Repo, last, o.Platform, o.outageMode(last))
	}
	if err == nil {
		err = o.accept(r.Image)
	}
	switch {
	case err != nil:
		return resolution{}, err
	case r.Outage != nil:
		o.Log.Warn(outage.Warning, "image", ref, "digest", r.Digest, "cause", r.Outage)
		return resolution{Image: r.Image, offline: true}, nil
	case r.Fetched:
		o.cacheImage(r.Image, ref)
		return resolution{Image: r.Image, fetched: int64(len(r.Manifest) + len(r.Config) + len(r.IndexManifest))}, nil
	case !recorded:
		o.cacheImage(r.Image, ref)
	}
	return resolution{Image: r.Image}, nil
}

// accept calls Options.OnResolved. A rejected image is cached under its digest only. Its layers will not be downloaded, so the tag
// must keep pointing to the earlier version, which can still run during a registry outage.
func (o Options) accept(img origin.Image) error {
	if o.OnResolved == nil {
		return nil
	}
	err := o.OnResolved(img)
	if err != nil {
		Keep(o.Store, img, o.Platform)
	}
	return err
}

// lastVersion returns the cached image to which ref resolved last time. If Options.LastDigest names a different cached image than
// the cache has recorded for ref, it returns that image, and recorded is false.
func (o Options) lastVersion(ref origin.Reference) (_ origin.Image, recorded bool, _ error) {
	cached, err := Cached(o.Store, ref, o.Platform)
	if o.LastDigest != "" && o.LastDigest != cached.Digest && ref.Digest == "" {
		if last, err := Cached(o.Store, ref.WithDigest(o.LastDigest), o.Platform); err == nil {
			last.Ref = ref
			return last, false, nil
		}
	}
	return cached, true, err
}

func (o Options) outageMode(last origin.Image) outage.Mode {
	if o.UsableOffline == nil || o.UsableOffline(last) {
		return outage.MayUseLast
	}
	if o.RefuseUnusable {
		return outage.MustConfirm
	}
	return outage.PreferConfirm
}

// Cached returns what a reference last resolved to on this node, without asking whether that is still true.
func Cached(st *store.Store, ref origin.Reference, platform string) (origin.Image, error) {
	f, err := st.Get(store.KindRef, cachedimage.RefKey(ref, platform))
	if err != nil {
		return origin.Image{}, err
	}
	defer f.Close()
	b, err := io.ReadAll(io.LimitReader(f, MaxResolved))
	if err != nil {
		return origin.Image{}, err
	}
	return DecodeImage(b, ref, platform)
}

func (o Options) cacheImage(img origin.Image, ref origin.Reference) {
	b, err := json.Marshal(img)
	for _, key := range cachedimage.RefKeys(img, ref, o.Platform) {
		if err == nil {
			err = o.Store.PutBytes(store.KindRef, key, b)
		}
	}
	if err != nil {
		o.Log.Debug("cannot cache a resolved reference", "image", ref, "cause", err)
	}
}

// Keep caches an image that another node has resolved, under its digests only: that node is trusted for what a tag
// means only within its own job.
func Keep(st *store.Store, img origin.Image, platform string) {
	o := Options{Store: st, Platform: platform, Log: slog.Default()}
	o.cacheImage(img, img.Ref.WithDigest(cmp.Or(img.Ref.Digest, img.Digest)))
}

// MaxResolved bounds an encoded image, bytes.
const MaxResolved = 4 * origin.MaxDocument

// EncodeImage writes a resolved image so that DecodeImage of another host reads it.
func EncodeImage(img origin.Image) ([]byte, error) {
	b, err := json.Marshal(img)
	if err == nil && len(b) > MaxResolved {
		err = fmt.Errorf("image %s: %w: its manifest, config and indexes take %d bytes, at most %d", img.Ref, origin.ErrUnsupported, len(b), MaxResolved)
	}
	return b, err
}

// DecodeImage reads what EncodeImage wrote, and checks that it is what ref means for a platform, as far as ref says so (origin.Image.Reread).
func DecodeImage(b []byte, ref origin.Reference, platform string) (img origin.Image, err error) {
	if err = json.Unmarshal(b, &img); err == nil {
		img, err = img.Reread(ref, platform)
	}
	if err == nil && len(img.Layers) == 0 {
		err = fmt.Errorf("%w: it has no layers", ztoc.ErrMismatch)
	}
	if err != nil {
		return img, fmt.Errorf("image %s: %w", ref, err)
	}
	return img, nil
}

// LastUseKey names the store's record, of kind store.KindRef, of the manifest digest that a user last got for a reference
// on this node. It is the source of Options.LastDigest.
//
// Deprecated: The record is private to muster's commands. Keep the digest of your last use yourself.
func LastUseKey(uid uint32, ref origin.Reference, platform string) string {
	return outage.LastUseOf(nil, uid, ref, platform).Key
}
