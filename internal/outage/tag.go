// Package outage holds the little that a node may do without its registry.
//
// A tag means what its registry says now, so a slow or failing registry is waited for, and then the start fails. A start uses a
// cached version of a tag in two cases only:
//
//  1. The user has asked for it, with the pull policy "missing" or "never".
//  2. The node has never connected to the registry, and still cannot. Contact records that.
//
// In both cases the tag means its newest known version, which Tag records.
package outage

import (
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

// Warning tells a user that a cached image has started without the registry's confirmation.
const Warning = "the registry is unavailable; using the image as it was resolved before"

// A Version is the digest that a tag has had at some time.
type Version struct {
	Digest ztoc.Digest `json:"digest"` // of a manifest or an image index; empty if no version is known
	// Confirmed is when the registry returned the digest. It is zero if that is unknown, which counts as long ago.
	Confirmed time.Time `json:"confirmed,omitzero"`
}

// Newest returns the version that was confirmed last. Of equally old ones, it returns the first.
func Newest(versions ...Version) (newest Version) {
	for _, v := range versions {
		if v.Digest == "" {
			continue
		}
		if newest.Digest == "" || v.Confirmed.After(newest.Confirmed) {
			newest = v
		}
	}
	return newest
}

// A Tag is the cache's record of the newest version that a user knows of a reference on this node. The version's manifest need not
// be cached: the record then only keeps an older version from starting. Local images have no record.
type Tag struct {
	// Key is the record's cache key. The agent also caches the image's layer indexes under this key (see layerindex.Job).
	Key string

	cache *store.Store // nil for a local image
}

// TagOf returns a user's record for a reference.
func TagOf(cache *store.Store, uid uint32, ref origin.Reference, platform string) Tag {
	if ref.IsLocal() {
		cache = nil
	}
	if platform == origin.DefaultPlatform() {
		platform = ""
	}
	return Tag{store.Key(fmt.Sprintf("last used by uid %d: %s %s", uid, ref, platform)), cache}
}

// Version returns the recorded version, or the zero value. The record is a digest, optionally followed by a space and the time of
// its confirmation in Unix nanoseconds.
func (t Tag) Version() (v Version) {
	digest, confirmed, _ := strings.Cut(t.read(), " ")
	v.Digest, _ = ztoc.ParseDigest(digest)
	if nanoseconds, err := strconv.ParseInt(confirmed, 10, 64); err == nil && v.Digest != "" {
		v.Confirmed = time.Unix(0, nanoseconds)
	}
	return v
}

// Confirm records a digest that the registry has just returned.
func (t Tag) Confirm(d ztoc.Digest) { t.write(Version{d, time.Now()}) }

// Learn records a version that another node has resolved, unless the recorded one is at least as new.
func (t Tag) Learn(v Version) {
	if known := t.Version(); Newest(known, v) != known {
		t.write(v)
	}
}

// write deletes the record if it cannot replace it, as on a full disk, because the old version must not pass for the newest.
func (t Tag) write(v Version) {
	if t.cache == nil {
		return
	}
	text := []byte(v.Digest)
	if !v.Confirmed.IsZero() {
		text = fmt.Append(text, " ", v.Confirmed.UnixNano())
	}
	if err := t.cache.PutBytes(store.KindRef, t.Key, text); err != nil {
		t.Forget()
	}
}

// Forget deletes the record.
func (t Tag) Forget() {
	if t.cache != nil {
		_ = t.cache.Delete(store.KindRef, t.Key) // there may be none
	}
}

// KeepWith adds the record, and other files that a start needs without the registry, to those of a cached image. Otherwise they
// would expire, even if the image is pinned.
func (t Tag) KeepWith(manifest ztoc.Digest, others ...store.File) {
	if t.cache == nil {
		return
	}
	image, err := t.cache.Image(manifest.Hex())
	needed := append([]store.File{{Kind: store.KindRef, Key: t.Key}}, others...)
	missing := slices.DeleteFunc(needed, func(f store.File) bool { return slices.Contains(image.Files, f) })
	if err == nil && len(missing) > 0 {
		image.Files = append(image.Files, missing...)
		_ = t.cache.PutImage(image) // the next start tries again
	}
}

// read returns the record's text, or "" if there is none.
func (t Tag) read() string {
	if t.cache == nil {
		return ""
	}
	f, err := t.cache.Get(store.KindRef, t.Key)
	if err != nil {
		return ""
	}
	defer f.Close()
	text, _ := io.ReadAll(io.LimitReader(f, 256))
	return string(text)
}
