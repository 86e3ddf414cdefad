package multisha

import (
	"crypto/sha256"
	"hash"
	"sync"
)

// minSerial is the shortest write that uses the serial kernel. For shorter writes, copying the state costs more than the kernel saves.
const minSerial = 4 * serialGroup

// Write adds p to h, which is from sha256.New.
func Write(h hash.Hash, p []byte) { native.write(h, p) }

// A workspace has the variables that would otherwise escape to the heap in every call.
type workspace struct {
	state   state
	scratch [marshaledSize]byte
	hash    hash.Hash
}

var workspaces = sync.Pool{New: func() any { return &workspace{hash: sha256.New()} }}

func (k *kernelSet) write(h hash.Hash, p []byte) {
	if k.serial != nil && len(p) >= minSerial {
		w := workspaces.Get().(*workspace)
		defer workspaces.Put(w)
		_, length := save(h, &w.scratch)
		toBoundary := -length & (blockSize - 1)
		h.Write(p[:toBoundary])
		p = p[toBoundary:]

		w.state, length = save(h, &w.scratch)
		n := k.advanceSerial(&w.state, p)
		restore(h, &w.state, length+int64(n), &w.scratch)
		p = p[n:]
	}
	h.Write(p)
}

// A Writer wraps a hash from sha256.New, and writes to it with this package's Write function.
type Writer struct{ hash.Hash }

// New returns a Writer that has not hashed any data yet.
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
	w := workspaces.Get().(*workspace)
	defer workspaces.Put(w)
	w.hash.Reset()
	Write(w.hash, p)
	return [sha256.Size]byte(w.hash.Sum(w.scratch[:0]))
}
