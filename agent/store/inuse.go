package store

import "slices"

// openItems are the paths of an image's blobs and metadata files that some process has open or reserved.
type openItems []string

// inUse reports whether an image is in use, given the open items of all. Images share layers, so an image does not count
// if another one accounts for all its open items, and has more.
func (o openItems) inUse(all []openItems) bool {
	return len(o) > 0 && !slices.ContainsFunc(all, func(other openItems) bool {
		return len(other) > len(o) && !slices.ContainsFunc(o, func(path string) bool { return !slices.Contains(other, path) })
	})
}
