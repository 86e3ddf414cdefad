package multisha

import (
	"crypto/sha256"
	"hash"
)

// minSerial is the shortest write for which the serial kernel saves more time than moving the state costs.
const minSerial = 4 * serialGroup

// Write adds p to h, which is from sha256.New.
func Write(h hash.Hash, p []byte) { native.write(h, p) }

func (k *kernelSet) write(h hash.Hash, p []byte) {
	if k.serial != nil && len(p) >= minSerial {
		var scratch [marshaledSize]byte
		_, length := save(h, &scratch)
		toBoundary := -length & (blockSize - 1)
		h.Write(p[:toBoundary])
		p = p[toBoundary:]

		s, length := save(h, &scratch)
		n := k.advanceSerial(&s, p)
		restore(h, &s, length+int64(n), &scratch)
		p = p[n:]
	}
	h.Write(p)
}

// A Writer is a hash from sha256.New whose Write is this package's.
type Writer struct{ hash.Hash }

// New returns the hash of an empty message.
func New() Writer { return Writer{sha256.New()} }

func (w Writer) Write(p []byte) (int, error) {
	Write(w.Hash, p)
	return len(p), nil
}

// Sum256 returns the digest of p.
func Sum256(p []byte) [sha256.Size]byte {
	if native.serial == nil || len(p) < minSerial {
		return sha256.Sum256(p)
	}
	h := sha256.New()
	Write(h, p)
	return [sha256.Size]byte(h.Sum(nil))
}
