package open

import (
	"cmp"
	"context"
	"encoding/json"
	"io"
	"slices"
	"sync"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/lifecycle"
	"github.com/muster-hpc/muster/cmd/muster/internal/open/jobswarm"
	"github.com/muster-hpc/muster/ztoc"
)

// Registries count the downloads of manifests against their pull limits, but no HEAD requests. So the manifests that one of a user's nodes
// has fetched serve the others. The registry still says what a tag means, and every copy is verified against its digest.

// maxManifest is the largest manifest that registries accept.
const maxManifest = 4 << 20

// Manifest implements origin.Repository.
func (l localFirst) Manifest(ctx context.Context, target string) (origin.Manifest, error) {
	if m, ok := l.cachedManifest(ctx, ztoc.Digest(target), nil); ok {
		return m, nil
	}
	if d, err := ztoc.ParseDigest(target); err == nil && l.resolved.Load() != nil && jobswarm.InArray() {
		return l.attachedManifest(ctx, d)
	}
	return l.Repository.Manifest(ctx, target)
}

// attachedManifest downloads the manifest of an image's index once for all tasks of an array.
func (l localFirst) attachedManifest(ctx context.Context, d ztoc.Digest) (origin.Manifest, error) {
	entry, resume := store.Key("manifest "+string(d)), origin.SuspendTimeout(ctx)
	obtain := sync.OnceValues(func() (origin.Manifest, error) {
		resume()
		if m, ok := l.cachedManifest(ctx, d, l.keptManifests(ctx, entry)); ok {
			return m, nil
		}
		m, err := l.Repository.Manifest(ctx, string(d))
		if err == nil {
			l.keep(ctx, *l.resolved.Load(), entry, [][]byte{m.Body})
		}
		return m, err
	})
	jobswarm.OnceInArray(ctx, entry, func() { _, _ = obtain() })
	return obtain()
}

// keep ignores a failure, after which the next node downloads the manifests again.
func (l localFirst) keep(ctx context.Context, img origin.Image, entry string, manifests [][]byte) {
	content, _ := json.Marshal(manifests) // only bytes
	lifecycle.WaitBriefly(func() { _ = l.home.For(img).Put(ctx, entry, content) })
}

// cachedManifest looks for a manifest among some documents and in the user's caches.
func (l localFirst) cachedManifest(ctx context.Context, d ztoc.Digest, documents [][]byte) (origin.Manifest, bool) {
	documents = slices.Clone(documents)
	for _, b := range l.open(ctx, d) {
		body, _ := io.ReadAll(io.NewSectionReader(b, 0, maxManifest))
		_ = b.Close()
		documents = append(documents, body)
	}
	for _, body := range documents {
		var head struct{ MediaType string }
		if ztoc.DigestOf(body) == d && json.Unmarshal(body, &head) == nil {
			return origin.Manifest{MediaType: head.MediaType, Digest: d, Body: body}, true
		}
	}
	return origin.Manifest{}, false
}

// Resolve implements origin.Repository.
func (l localFirst) Resolve(ctx context.Context, platform string) (img origin.Image, err error) {
	if l.home == "" {
		return l.Repository.Resolve(ctx, platform)
	}
	entry := store.Key("manifests of " + l.Reference().String() + " " + cmp.Or(platform, origin.DefaultPlatform()))
	resolve := sync.OnceFunc(func() { img, err = l.resolveAndKeep(ctx, platform, entry) })
	jobswarm.OnceInArray(ctx, entry, resolve) // tasks that start together would all find nothing kept
	resolve()
	return img, err
}

func (l localFirst) resolveAndKeep(ctx context.Context, platform, entry string) (origin.Image, error) {
	kept := l.keptManifests(ctx, entry)
	img, err := l.resolveWith(ctx, platform, kept)
	if err != nil {
		return img, err
	}
	if all := manifestsOf(img); !slices.EqualFunc(all, kept, slices.Equal) {
		l.keep(ctx, img, entry, all)
	}
	l.resolved.Store(&img)
	return img, nil
}

func manifestsOf(img origin.Image) [][]byte {
	return append([][]byte{img.Manifest, img.IndexManifest}, img.Above...)
}

func (l localFirst) keptManifests(ctx context.Context, entry string) (kept [][]byte) {
	ctx, cancel := origin.Optional(ctx)
	defer cancel()
	content, _ := l.home.Get(ctx, entry, 4*maxManifest)
	_ = json.Unmarshal(content, &kept) // a missing or damaged entry is replaced
	return kept
}

func (l localFirst) resolveWith(ctx context.Context, platform string, kept [][]byte) (origin.Image, error) {
	if len(kept) == 0 && len(l.caches()) == 0 { // a HEAD request would only add a round trip
		return l.Repository.Resolve(ctx, platform)
	}
	ref := l.Reference()
	d, err := l.Digest(ctx, cmp.Or(string(ref.Digest), ref.Tag))
	if origin.Unavailable(err) {
		return origin.Image{}, err
	}
	if err != nil { // some registries refuse only HEAD requests
		return l.Repository.Resolve(ctx, platform)
	}
	for _, cache := range l.caches() {
		record, _ := cache.Recorded(d).Record() // it exists if the wrapper has started the image
		kept = slices.Concat(kept, manifestsOf(record.Image))
	}
	cached := func(d ztoc.Digest) (origin.Manifest, bool) { return l.cachedManifest(ctx, d, kept) }
	if _, ok := cached(d); !ok {
		return l.Repository.Resolve(ctx, platform)
	}
	return origin.ResolveDigest(ctx, l.Repository, d, platform, cached)
}
