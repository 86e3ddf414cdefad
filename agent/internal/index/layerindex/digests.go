package layerindex

import (
	"slices"

	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

// MinDigested is the size of the smallest layer that gets file digests. A smaller one costs less than a request.
const MinDigested = 256 << 10

// DigestsFile names the cached file digests of a layer in this scope. Like an index, they are valid only there.
func (s Scope) DigestsFile(layer ztoc.Digest) store.File {
	return store.File{Kind: store.KindZtoc, Key: s.key(layer) + "-digests"}
}

// DigestsSourceFile names the record of the attached blob that a layer's file digests in this scope were read from.
func (s Scope) DigestsSourceFile(layer ztoc.Digest) store.File {
	return store.File{Kind: store.KindRef, Key: store.Key("source of " + s.DigestsFile(layer).Key)}
}

// PutDigests caches the encoded file digests of a layer's tar archive.
func (s Store) PutDigests(layer ztoc.Digest, scope Scope, encoded []byte) error {
	return s.cache.PutBytes(store.KindZtoc, scope.DigestsFile(layer).Key, encoded)
}

// HasDigests reports whether one of the scopes has file digests of a layer.
func (s Store) HasDigests(layer ztoc.Digest, scopes ...Scope) bool {
	return slices.ContainsFunc(scopes, func(scope Scope) bool { return s.cache.Has(store.KindZtoc, scope.DigestsFile(layer).Key) })
}

// Digests returns the encoded file digests of a layer's tar archive, or nil.
func (s Store) Digests(layer ztoc.Digest, scopes ...Scope) []byte {
	for _, scope := range scopes {
		f, err := s.cache.Get(store.KindZtoc, scope.DigestsFile(layer).Key)
		if err != nil {
			continue
		}
		encoded, err := readAll(f)
		_ = f.Close()
		if err == nil {
			return encoded
		}
	}
	return nil
}

// DecodeDigests returns the file digests that go with z's offsets: its own, or else the encoded ones. The result is nil if
// there are none, or z is not an archive's index.
func DecodeDigests(z *ztoc.Ztoc, encoded []byte) ztoc.FileDigests {
	switch {
	case z.Format.Chunked():
		return z.FileDigests()
	case z.Format == ztoc.FormatRaw || z.Format == ztoc.FormatSquashfs:
		return nil
	}
	digests, _ := ztoc.DecodeFileDigests(encoded, z.InflatedSize)
	return digests
}
