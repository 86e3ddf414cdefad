package cachedimage

import (
	"cmp"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

// RefKeys lists the keys under which an image is cached: those of ref, and of the digests that ref resolved to.
func RefKeys(img origin.Image, ref origin.Reference, platform string) []string {
	keys := []string{RefKey(ref, platform), RefKey(ref.WithDigest(img.Digest), platform)}
	if img.IndexDigest != "" && img.IndexDigest == ztoc.DigestOf(img.IndexManifest) {
		keys = append(keys, RefKey(ref.WithDigest(img.IndexDigest), platform))
	}
	return keys
}

// RefKey is the key under which the image of a reference is cached.
func RefKey(ref origin.Reference, platform string) string {
	if ref.Digest != "" {
		ref.Tag = "" // so that name@digest finds what name:tag resolved to
	}
	return store.Key(ref.String() + " " + cmp.Or(platform, origin.DefaultPlatform()))
}
