package image

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"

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

// An AccessCheck says whether the registry is asked for a cached image whose digest is known. Its answer cannot change the image, but
// only the registry knows whether the credentials allow access.
type AccessCheck int

// The access checks.
const (
	AccessAssumed     AccessCheck = iota // no request is made
	AccessIfAvailable                    // a short request is made, and only a refusal keeps the image from opening
	AccessRequired                       // the registry is waited for, as for an uncached image
)

// A resolution is a resolved image and how it was obtained.
type resolution struct {
	origin.Image
	offline bool  // see Image.Offline
	fetched int64 // bytes of manifests and config; 0 if the image comes from the cache
}

// resolve resolves the reference to an image, and caches the result.
func (o Options) resolve(ctx context.Context) (r resolution, err error) {
	ref := o.Repo.Reference()
	if digest := cmp.Or(ref.Digest, o.Version); digest != "" {
		r, err = o.resolveDigest(ctx, ref, digest)
	} else {
		r, err = o.resolveTag(ctx, ref)
	}
	if err == nil && o.OnResolved != nil {
		err = o.OnResolved(r.Image)
	}
	if err != nil {
		return resolution{}, err
	}
	return r, nil
}

// resolveTag asks the registry what a tag means now, or reads a local image again.
func (o Options) resolveTag(ctx context.Context, ref origin.Reference) (r resolution, err error) {
	record := outage.TagOf(o.Store, uint32(os.Geteuid()), ref, o.Platform)
	last, isCached := o.lastVersion(ref)
	err = o.Contact.Ask(ctx, func(ctx context.Context) (err error) {
		if isCached {
			d, err := o.Repo.Digest(ctx, ref.Tag)
			switch {
			case origin.Unavailable(err):
				return err
			case err != nil: // some registries refuse only HEAD requests
			case last.ResolvesFrom(d, o.Platform):
				r = resolution{Image: last}
				return nil
			default:
				record.Confirm(d) // the cached version is outdated, even if the download of the new one fails
			}
		}
		r, err = downloaded(o.Repo.Resolve(ctx, o.Platform))
		return err
	})
	if errors.Is(err, origin.ErrNotFound) {
		record.Forget()
	}
	if err != nil {
		return r, err
	}
	record.Confirm(r.Digest)
	if cached, _ := Cached(o.Store, ref, o.Platform); r.fetched > 0 || cached.Digest != r.Digest {
		o.cacheImage(r.Image, ref)
	}
	return r, nil
}

// lastVersion returns the cached image that a tag probably still means.
func (o Options) lastVersion(ref origin.Reference) (_ origin.Image, isCached bool) {
	if ref.IsLocal() {
		return origin.Image{}, false
	}
	img, err := CachedVersion(o.Store, ref, o.LastDigest, o.Platform)
	if err != nil {
		img, err = Cached(o.Store, ref, o.Platform)
	}
	return img, err == nil
}

// resolveDigest returns one version of ref, from the cache if possible.
func (o Options) resolveDigest(ctx context.Context, ref origin.Reference, digest ztoc.Digest) (r resolution, err error) {
	cached, err := CachedVersion(o.Store, ref, digest, o.Platform)
	head := func(ctx context.Context) error {
		_, err := o.Repo.Digest(ctx, string(digest))
		return err
	}
	switch {
	case err != nil:
	case o.Access == AccessAssumed:
		return resolution{Image: cached, offline: o.Version != ""}, nil
	case ref.IsLocal(): // reading it is the access check
		return o.downloadDigest(ctx, ref, digest)
	case o.Access == AccessRequired:
		err = o.Contact.Ask(ctx, head)
	default:
		_, err = o.Contact.Try(ctx, head)
		if origin.Unavailable(err) {
			o.Log.Warn(outage.Warning, "image", ref, "digest", cached.Digest, "cause", err)
			return resolution{Image: cached, offline: true}, nil
		}
	}
	if err == nil || origin.Unavailable(err) {
		return resolution{Image: cached}, err
	}
	return o.downloadDigest(ctx, ref, digest) // it is not cached, or the registry may refuse only HEAD requests
}

func (o Options) downloadDigest(ctx context.Context, ref origin.Reference, digest ztoc.Digest) (r resolution, err error) {
	err = o.Contact.Ask(ctx, func(ctx context.Context) (err error) {
		if ref.Digest != "" {
			r, err = downloaded(o.Repo.Resolve(ctx, o.Platform))
		} else {
			r, err = downloaded(origin.ResolveDigest(ctx, o.Repo, digest, o.Platform, nil))
		}
		return err
	})
	if err == nil {
		o.cacheImage(r.Image, ref.WithDigest(digest))
	}
	return r, err
}

func downloaded(img origin.Image, err error) (resolution, error) {
	return resolution{Image: img, fetched: int64(len(img.Manifest) + len(img.Config) + len(img.IndexManifest))}, err
}

// CachedVersion returns the cached image with a digest, under the name ref. It fails if the digest is empty.
func CachedVersion(st *store.Store, ref origin.Reference, digest ztoc.Digest, platform string) (origin.Image, error) {
	if digest == "" {
		return origin.Image{}, fs.ErrNotExist
	}
	img, err := Cached(st, ref.WithDigest(digest), platform)
	img.Ref = ref
	return img, err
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
