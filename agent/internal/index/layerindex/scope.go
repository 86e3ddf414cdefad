// Package layerindex builds and caches layer indexes (zTOCs).
//
// An index decides which files a mount shows, and no digest in the image covers it. Each cached index therefore has a
// Scope, which says who may rely on it:
//
//  1. One that this node built from the layer's bytes, or that enough other nodes confirmed, is Trusted.
//  2. One from a single peer is valid for that Job.
//  3. One that is attached to an image was made by whoever may push there, so it is valid for that Repository.
//  4. One that an image's digest covers, or that the user or the site has published for the image, is valid for that image (Covered).
//  5. Any of them can also be filed under its own digest (Content), for a later job that is told this digest.
//
// Whatever is derived from an index that is not Trusted must be cached under its scope too.
package layerindex

import (
	"fmt"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

// A Scope says who may rely on an index. Its name is part of the stored format. The zero Scope is not Trusted.
type Scope struct {
	kind kind
	name string
}

type kind uint8

const (
	kindJob kind = iota
	kindRepository
	kindCovered
	kindContent
	kindAlternate
	kindTrusted
)

// Trusted is the scope of an index that is valid for every job and image.
var Trusted = Scope{kind: kindTrusted}

// Job is the scope of an index that is valid for one staging operation.
func Job(id string) Scope { return Scope{kindJob, id} }

// Repository is the scope of an index that is valid for the images of ref's repository.
func Repository(ref origin.Reference) Scope { return Scope{kindRepository, "beside " + ref.Name()} }

// Covered is the scope of an index that is valid for one image, also if that is named by its digest.
func Covered(img origin.Image) Scope { return Scope{kindCovered, "covered by " + string(img.Digest)} }

// Content is the scope of an index that is valid for whoever trusts the digest of its packed form.
func Content(packed ztoc.Digest) Scope { return Scope{kindContent, string(packed)} }

// alternate holds a trusted index of l while Trusted holds another interpretation of the same blob.
func alternate(l origin.Descriptor) Scope {
	return Scope{kindAlternate, fmt.Sprint("format ", uint8(l.Content.Format))}
}

// String returns the scope's name, which is empty for Trusted.
func (s Scope) String() string { return s.name }

// File names the cached index of a layer in this scope.
func (s Scope) File(layer ztoc.Digest) store.File {
	return store.File{Kind: store.KindZtoc, Key: s.key(layer)}
}

func (s Scope) key(layer ztoc.Digest) string {
	if s == Trusted {
		return layer.Hex()
	}
	return layer.Hex() + "-" + store.Key(s.name)[:16]
}

// An Index is a layer index with the scope of what is derived from it.
type Index struct {
	*ztoc.Ztoc
	Scope Scope

	file *cachedFile // the cache file from which Ztoc is mapped, or nil
}

// Describes reports whether z is about the blob of l, and reads it the way the manifest asks for.
func Describes(z *ztoc.Ztoc, l origin.Descriptor) bool { return isAbout(z, l) && Interprets(z, l) }

func isAbout(z *ztoc.Ztoc, l origin.Descriptor) bool {
	return z.Blob == l.Digest && z.BlobSize == l.Size
}

// Interprets reports whether z reads its blob the way the manifest of l asks for. The same blob may be a tar layer in
// one manifest and a plain file in another.
func Interprets(z *ztoc.Ztoc, l origin.Descriptor) bool {
	if z.Format == ztoc.FormatRaw || z.Format == ztoc.FormatSquashfs {
		return z.Format == l.Content.Format
	}
	return l.Content.Format == 0
}
