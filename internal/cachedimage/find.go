// Package cachedimage finds cached images by the names that people give them.
package cachedimage

import (
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/hostpath"
)

// Find returns the images that name refers to: all versions of a reference, or one digest, of which
// eight digits are enough when they are unambiguous.
func Find(images []store.Image, name string) (found []store.Image) {
	ref, err := origin.ParseReference(name)
	for _, im := range images {
		if err == nil && KnownAs(im, ref) {
			found = append(found, im)
		}
	}
	if len(found) > 0 {
		return found
	}
	hex := strings.TrimPrefix(name, "sha256:")
	if len(hex) < 8 {
		return nil
	}
	for _, im := range images {
		if strings.HasPrefix(im.Key, hex) || strings.HasPrefix(string(im.IndexDigest), "sha256:"+hex) {
			found = append(found, im)
		}
	}
	if len(found) > 1 {
		return nil
	}
	return found
}

// KnownAs reports whether im was opened by ref, or ref names its digest in a repository that it was opened from.
func KnownAs(im store.Image, ref origin.Reference) bool {
	return slices.ContainsFunc(append([]string{im.Reference}, im.Aliases...), func(name string) bool {
		if name == ref.String() {
			return true
		}
		known, err := origin.ParseReference(name)
		if err == nil && isSameFile(known, ref) {
			return true
		}
		if err != nil || known.Name() != ref.Name() {
			return false
		}
		if ref.Digest != "" {
			return ref.Digest == known.Digest || ref.Digest == im.IndexDigest || ref.Digest.Hex() == im.Key
		}
		return ref.Tag == known.Tag // a job records NAME:TAG@DIGEST
	})
}

// isSameFile reports whether two references differ only in how they spell a path.
func isSameFile(a, b origin.Reference) bool {
	if a.File == "" || b.File == "" {
		return false
	}
	a.File, b.File = hostpath.Real(a.File), hostpath.Real(b.File)
	if b.Archive == "" { // a bare path means the file in any format
		a.Archive = ""
	}
	return a.String() == b.String()
}
