package origin

import (
	"context"
	"io"

	"github.com/muster-hpc/muster/ztoc"
)

// Replay resolves the digest d of repo without a request, from the documents of an untrusted image. Unlike with Reread,
// every field of the result follows from d.
func Replay(ctx context.Context, repo Repository, d ztoc.Digest, platform string, from Image) (Image, error) {
	return resolve(ctx, replayed{repo, from}, repo.Reference(), string(d), platform)
}

// ResolveDigest resolves the digest d of repo, and downloads only the manifests for which cached has no verified copy. Registries count
// those downloads against their pull limits. cached may be nil.
func ResolveDigest(ctx context.Context, repo Repository, d ztoc.Digest, platform string, cached func(ztoc.Digest) (Manifest, bool)) (Image, error) {
	img, err := resolve(ctx, cachedManifests{repo, cached}, repo.Reference(), string(d), platform)
	if r, ok := repo.(*remote); ok && err == nil {
		r.probeRanges(ctx, img)
	}
	return img, err
}

type cachedManifests struct {
	Repository
	cached func(ztoc.Digest) (Manifest, bool)
}

func (c cachedManifests) Manifest(ctx context.Context, digest string) (Manifest, error) {
	if c.cached == nil {
		return c.Repository.Manifest(ctx, digest)
	}
	if m, ok := c.cached(ztoc.Digest(digest)); ok {
		return m, nil
	}
	return c.Repository.Manifest(ctx, digest)
}

// replayed serves the documents of an image from memory.
type replayed struct {
	Repository
	from Image
}

func (r replayed) Manifest(_ context.Context, digest string) (Manifest, error) {
	mediaType := r.from.MediaType
	for _, body := range append([][]byte{r.from.Manifest, r.from.IndexManifest}, r.from.Above...) {
		if d := ztoc.DigestOf(body); string(d) == digest {
			return Manifest{Digest: d, MediaType: mediaType, Body: body}, nil
		}
		mediaType = MediaTypeIndex
	}
	return Manifest{}, ErrNotFound
}

// Blob returns the config, which ReadBlob verifies.
func (r replayed) Blob(context.Context, ztoc.Digest, ztoc.Range) (io.ReadCloser, error) {
	return bytesBody(r.from.Config), nil
}
