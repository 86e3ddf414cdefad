package cache

import (
	"fmt"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/userindex"
	"github.com/muster-hpc/muster/internal/cachedimage"
)

// A NotFoundError reports that no cached image has the given name.
type NotFoundError string

func (e NotFoundError) Error() string { return string(e) + " is not cached" }

// Removed is what cache rm prints for one image.
type Removed struct {
	Image  string `json:"image"`
	Digest string `json:"digest"`
	Freed  int64  `json:"freed"`
}

// Remove deletes the named images from the node's cache, and their indexes from the user's own directories. It stops at the
// first error.
func Remove(st *store.Store, indexes []userindex.Image, names []string) ([]Removed, error) {
	onNode, err := st.Images()
	if err != nil {
		return nil, err
	}
	known := slices.Clone(onNode)
	for _, im := range indexes {
		key := strings.TrimPrefix(string(im.Digest), "sha256:")
		if !slices.ContainsFunc(known, hasKey(key)) {
			known = append(known, store.Image{Key: key, Reference: im.Reference})
		}
	}
	done := []Removed{}
	for _, name := range names {
		found := cachedimage.Find(known, name)
		if len(found) == 0 {
			return done, NotFoundError(name)
		}
		for _, im := range found {
			r := Removed{Image: im.Reference, Digest: "sha256:" + im.Key}
			if slices.ContainsFunc(onNode, hasKey(im.Key)) {
				r.Freed, err = st.Remove(im.Key)
			}
			if err != nil {
				return done, fmt.Errorf("%s: %w", name, err)
			}
			r.Freed += removeIndexes(indexes, r.Digest)
			done = append(done, r)
		}
	}
	return done, nil
}

// ForgetEvicted removes the record of each image that has no data in the cache, unless the image is pinned or in use.
func ForgetEvicted(st *store.Store) error {
	images, err := st.List()
	for _, im := range images {
		if im.Alloc == 0 && !im.Pinned && !im.InUse {
			st.RemoveUnused(im.Key)
		}
	}
	return err
}

func hasKey(key string) func(store.Image) bool {
	return func(im store.Image) bool { return im.Key == key }
}

// removeIndexes deletes the indexes of the image with the given digest, and returns the bytes freed. It ignores errors, because
// many compute nodes mount the home directory read-only. Indexes that cannot be deleted still appear in cache ls.
func removeIndexes(indexes []userindex.Image, digest string) (freed int64) {
	for _, im := range indexes {
		if string(im.Digest) == digest && im.Remove() == nil {
			freed += im.Size
		}
	}
	return freed
}
