// Package published reads and writes an image's entries in an origin.IndexLocation: one with its layer indexes, and one
// with its startup profile.
//
// An index lists a layer's files and contains parts of them, and whoever can read the location may have no access to the
// image. Each entry is therefore named and encrypted with keys that are derived from the image's manifest and config,
// which a registry gives only to those who may pull it. Their digests do not suffice.
package published

import (
	"bytes"
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"net/http"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/ztoc"
)

// maxProfile bounds the entry of a startup profile.
const maxProfile = 1 << 20

// An entry is one name in a location, with its key.
type entry struct {
	location origin.IndexLocation
	name     string
	aead     cipher.AEAD
}

func entryOf(location origin.IndexLocation, img origin.Image, kind string) (entry, error) {
	keys, err := hkdf.Key(sha256.New, img.Manifest, img.Config, "muster index location 1: "+kind, 64)
	if err != nil {
		return entry{}, err
	}
	block, err := aes.NewCipher(keys[32:])
	if err != nil {
		return entry{}, err
	}
	aead, err := cipher.NewGCMWithRandomNonce(block)
	return entry{location, hex.EncodeToString(keys[:32]), aead}, err
}

func (e entry) get(ctx context.Context, limit int64) ([]byte, error) {
	sealed, err := e.location.Get(ctx, e.name, limit)
	if err != nil {
		return nil, err
	}
	content, err := e.aead.Open(nil, nil, sealed, nil)
	if err != nil {
		return nil, fmt.Errorf("%w: entry %.12s is damaged", ztoc.ErrInvalid, e.name)
	}
	return content, nil
}

func (e entry) put(ctx context.Context, content []byte) error {
	return e.location.Put(ctx, e.name, e.aead.Seal(nil, nil, content, nil))
}

// IsMissing reports whether err means that an entry is absent, damaged or withheld. The caller should then write the entry.
func IsMissing(err error) bool {
	return errors.Is(err, origin.ErrNotFound) || errors.Is(err, ztoc.ErrInvalid) || errors.Is(err, origin.ErrDigest) || IsWithheld(err)
}

// IsWithheld reports whether a registry's policy blocks an entry. Harbor mistakes entries written by muster 0.2.0 for images that need
// a scan.
func IsWithheld(err error) bool {
	e, ok := errors.AsType[*origin.Error](err)
	return ok && e.Status == http.StatusPreconditionFailed
}

// GetIndexes returns the layer indexes of an image, or origin.ErrNotFound. limit bounds their total size.
func GetIndexes(ctx context.Context, location origin.IndexLocation, img origin.Image, limit int64) (Indexes, error) {
	return getIndexes(ctx, location, img, "indexes", limit)
}

// attachedKind names the copy of an attached index. It includes the repository, because the index is trusted only there.
func attachedKind(img origin.Image) string { return "attached indexes of " + img.Ref.Name() }

// GetAttached is like GetIndexes, for what PutAttached has written.
func GetAttached(ctx context.Context, location origin.IndexLocation, img origin.Image, limit int64) (Indexes, error) {
	return getIndexes(ctx, location, img, attachedKind(img), limit)
}

// PutAttached stores a copy of the layer indexes that are attached to an image.
func PutAttached(ctx context.Context, location origin.IndexLocation, img origin.Image, indexes Indexes) error {
	e, err := entryOf(location, img, attachedKind(img))
	if err != nil {
		return err
	}
	content := indexes.encode()
	stored, err := e.get(ctx, int64(len(content)+e.aead.Overhead()))
	if err == nil && bytes.Equal(stored, content) {
		return nil
	}
	return e.put(ctx, content)
}

func getIndexes(ctx context.Context, location origin.IndexLocation, img origin.Image, kind string, limit int64) (Indexes, error) {
	e, err := entryOf(location, img, kind)
	if err != nil {
		return nil, err
	}
	content, err := e.get(ctx, limit)
	if err != nil {
		return nil, err
	}
	return decodeIndexes(content)
}

// PutIndexes adds or replaces the layer indexes of an image.
func PutIndexes(ctx context.Context, location origin.IndexLocation, img origin.Image, indexes Indexes) error {
	e, err := entryOf(location, img, "indexes")
	if err != nil {
		return err
	}
	return e.put(ctx, indexes.encode())
}

// RenewIndexes is like PutIndexes, but if the location already has the same indexes, it writes the existing ciphertext again. That
// keeps a registry from storing a second copy.
func RenewIndexes(ctx context.Context, location origin.IndexLocation, img origin.Image, indexes Indexes) error {
	e, err := entryOf(location, img, "indexes")
	if err != nil {
		return err
	}
	content := indexes.encode()
	asking, cancel := origin.Optional(origin.ForUpdate(ctx))
	defer cancel()
	// Ignore the error: if the entry cannot be read, it is replaced below.
	sealed, _ := location.Get(asking, e.name, int64(len(content)+e.aead.Overhead()))
	stored, err := e.aead.Open(nil, nil, sealed, nil)
	if err == nil && bytes.Equal(stored, content) {
		return location.Put(ctx, e.name, sealed)
	}
	return e.put(ctx, content)
}

// GetProfile returns the startup profile of an image, or origin.ErrNotFound.
func GetProfile(ctx context.Context, location origin.IndexLocation, img origin.Image) (lazyfs.Profile, error) {
	e, err := entryOf(location, img, "profile")
	if err != nil {
		return lazyfs.Profile{}, err
	}
	content, err := e.get(ctx, maxProfile)
	if err != nil {
		return lazyfs.Profile{}, err
	}
	p, err := lazyfs.DecodeProfile(content)
	if err != nil {
		return p, fmt.Errorf("%w: %w", ztoc.ErrInvalid, err)
	}
	return p, nil
}

// AddProfile merges an encoded startup profile into that of an image, unless it adds less than a twentieth.
func AddProfile(ctx context.Context, location origin.IndexLocation, img origin.Image, encoded []byte) error {
	return new(ProfileMerger).Add(ctx, location, img, encoded)
}

// Add is like AddProfile, but can be called repeatedly with successive versions of one run's profile.
func (m *ProfileMerger) Add(ctx context.Context, location origin.IndexLocation, img origin.Image, encoded []byte) error {
	p, err := lazyfs.DecodeProfile(encoded)
	if err != nil {
		return err
	}
	old, err := GetProfile(origin.ForUpdate(ctx), location, img)
	if err != nil && !IsMissing(err) {
		return err
	}
	p, changed := m.Merge(old, p)
	if !changed {
		return nil
	}
	e, err := entryOf(location, img, "profile")
	if err != nil {
		return err
	}
	return e.put(ctx, p.Encode())
}
