package origin

import (
	"bytes"
	"crypto/sha256"
	"hash"
	"io"

	"github.com/muster-hpc/muster/ztoc"
)

// bytesBody is a request body over b.
func bytesBody(b []byte) io.ReadCloser { return io.NopCloser(bytes.NewReader(b)) }

// hasher is a SHA-256 hash that returns its sum as a Digest.
type hasher struct{ hash.Hash }

func newHash() hasher { return hasher{sha256.New()} }

func (h hasher) digest() ztoc.Digest { return ztoc.DigestFromSum([sha256.Size]byte(h.Sum(nil))) }
