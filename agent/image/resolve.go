package image

import (
	"cmp"
	"context"
	"encoding/json"
	"io"
	"log/slog"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

// Resolve does only the first step of Open.
func Resolve(ctx context.Context, opts Options) (origin.Image, error) {
	o := &opener{Options: opts}
	o.Log = cmp.Or(o.Log, slog.New(slog.DiscardHandler))
	_, err := o.resolve(ctx)
	return o.img, err
}

// resolve fills o.img. A cached result is revalidated with a HEAD request, and used as it is if the registry is down.
func (o *opener) resolve(ctx context.Context) (offline bool, err error) {
	o.cacheFile()
	ref := o.Repo.Reference()
	cached, cacheErr := o.keptImage(ref)
	recorded := cacheErr == nil
	if o.LastDigest != "" && o.LastDigest != cached.Digest && ref.Digest == "" {
		if last, err := o.keptImage(ref.WithDigest(o.LastDigest)); err == nil {
			last.Ref = ref
			cached, cacheErr, recorded = last, nil, false
		}
	}
	if cacheErr == nil {
		current := ref.Digest != "" && !o.AskAlways // a digest never changes its meaning
		if !current && !ref.IsLocal() {
			current, err = o.revalidate(ctx, cached)
		}
		if current {
			if o.img = cached; !recorded {
				o.keepImage(ref)
			}
			return false, nil
		}
	}
	if !origin.Unavailable(err) { // includes registries that refuse HEAD
		if o.img, err = o.Repo.Resolve(ctx, o.Platform); err == nil {
			o.documents += int64(len(o.img.Manifest) + len(o.img.Config) + len(o.img.IndexManifest))
			o.keepImage(ref)
			return false, nil
		}
	}
	if cacheErr != nil || !origin.Unavailable(err) {
		return false, err
	}
	o.img = cached
	o.Log.Warn("the registry is unavailable; using the image as it was resolved before", "image", ref, "digest", cached.Digest, "cause", err)
	return true, nil
}

func (o *opener) revalidate(ctx context.Context, cached origin.Image) (bool, error) {
	if o.UsableOffline == nil || o.UsableOffline(cached) {
		var cancel context.CancelFunc
		ctx, cancel = origin.FailFast(ctx)
		defer cancel()
	}
	return origin.Revalidate(ctx, o.Repo, cached, o.Platform)
}

// aliases lists the references under which the image is cached: ref, and the digests that ref resolved to.
func (o *opener) aliases(ref origin.Reference) []origin.Reference {
	refs := []origin.Reference{ref, ref.WithDigest(o.img.Digest)}
	if o.img.IndexDigest != "" && o.img.IndexDigest == ztoc.DigestOf(o.img.IndexManifest) {
		refs = append(refs, ref.WithDigest(o.img.IndexDigest))
	}
	return refs
}

func (o *opener) refKey(ref origin.Reference) string {
	if ref.Digest != "" {
		ref.Tag = "" // says nothing beside a digest: name@digest is found under what name:tag came to
	}
	return store.Key(ref.String() + " " + cmp.Or(o.Platform, origin.DefaultPlatform()))
}

func (o *opener) keptImage(ref origin.Reference) (origin.Image, error) {
	var img origin.Image
	f, err := o.Store.Get(store.KindRef, o.refKey(ref))
	if err != nil {
		return img, err
	}
	defer f.Close()
	b, err := io.ReadAll(io.LimitReader(f, MaxResolved))
	if err != nil {
		return img, err
	}
	return DecodeImage(b, ref, o.Platform)
}

func (o *opener) keepImage(ref origin.Reference) {
	b, err := json.Marshal(o.img)
	for _, r := range o.aliases(ref) {
		if err == nil {
			err = o.Store.PutBytes(store.KindRef, o.refKey(r), b)
		}
		if err != nil {
			o.Log.Debug("cannot cache a resolved reference", "image", r, "cause", err)
		}
	}
}
