// Package outage lets commands and agents run an image while its registry is unavailable. Resolve decides whether to fall back on a
// cached version, LastUse records which version to fall back on, and Warning informs the user.
package outage

import (
	"fmt"
	"io"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

// Warning tells a user that a cached image is being used, although the registry could not confirm that the image is up to date.
const Warning = "the registry is unavailable; using the image as it was resolved before"

// A LastUse is a cache record of the digest that a user last ran for an image tag on this node. Local images have no record.
//
// The cache also maps each tag to a digest, but that mapping cannot replace LastUse. It may point to an older image, or to an image that
// was resolved or converted but never run.
type LastUse struct {
	// Key is the record's cache key. The agent also caches the image's layer indexes under this key (see layerindex.Job).
	Key string

	cache *store.Store // nil for a local image
}

// LastUseOf returns a user's record for a reference.
func LastUseOf(cache *store.Store, uid uint32, ref origin.Reference, platform string) LastUse {
	if ref.IsLocal() {
		cache = nil
	}
	return LastUse{store.Key(fmt.Sprintf("last used by uid %d: %s %s", uid, ref, platform)), cache}
}

// Digest returns the digest of the recorded manifest, or "".
func (l LastUse) Digest() ztoc.Digest {
	if l.cache == nil {
		return ""
	}
	f, err := l.cache.Get(store.KindRef, l.Key)
	if err != nil {
		return ""
	}
	defer f.Close()
	b, _ := io.ReadAll(io.LimitReader(f, 128))
	d, _ := ztoc.ParseDigest(string(b))
	return d
}

// Since returns when the recorded digest last changed, or zero if that is unknown. It is the file's birth time, because earlier releases
// accept nothing but a digest in the file, and the cache updates the modification time at each read.
func (l LastUse) Since() time.Time {
	if l.cache == nil {
		return time.Time{}
	}
	f, err := l.cache.Get(store.KindRef, l.Key)
	if err != nil {
		return time.Time{}
	}
	defer f.Close()
	var st unix.Statx_t
	err = unix.Statx(int(f.Fd()), "", unix.AT_EMPTY_PATH, unix.STATX_BTIME, &st)
	if err != nil || st.Mask&unix.STATX_BTIME == 0 {
		return time.Time{}
	}
	return time.Unix(st.Btime.Sec, int64(st.Btime.Nsec))
}

// Record saves the digest of a manifest that the registry has confirmed. It ignores write errors, because the record is needed only
// during an outage.
func (l LastUse) Record(manifest ztoc.Digest) {
	if l.cache != nil && l.Digest() != manifest {
		_ = l.cache.PutBytes(store.KindRef, l.Key, []byte(manifest))
	}
}

// KeepWith adds the record, and other files that a start needs during an outage, to those of a cached image. Otherwise they would
// expire, even if the image is pinned.
func (l LastUse) KeepWith(manifest ztoc.Digest, others ...store.File) {
	if l.cache == nil {
		return
	}
	image, err := l.cache.Image(manifest.Hex())
	needed := append([]store.File{{Kind: store.KindRef, Key: l.Key}}, others...)
	missing := slices.DeleteFunc(needed, func(f store.File) bool { return slices.Contains(image.Files, f) })
	if err == nil && len(missing) > 0 {
		image.Files = append(image.Files, missing...)
		_ = l.cache.PutImage(image) // the next start tries again
	}
}
