package ztoc

import (
	"crypto/sha256"
	"hash"

	"github.com/muster-hpc/muster/internal/multisha"
)

// spanBacklog limits the bytes that wait for a free vector lane. The limit is enough to fill all lanes with spans of the default size.
const spanBacklog = 4 << 20

// queuesSpans says that spans are hashed several at a time. Two lanes are better used for the blob and its current span.
var queuesSpans = multisha.Lanes() > 2

// A blobHasher computes a blob's digest, the SHA-256 state at each segment boundary, and the digest of each span.
type blobHasher struct {
	blob        hash.Hash // nil if only the spans are hashed
	hashed      int64     // number of bytes written to h.blob so far
	segmentSize int64
	chunks      []byte // the chunk table, which stores the state at each segment boundary

	// queue hashes several spans at once in vector lanes. Without queuesSpans, queue is nil, and h.span hashes the current span
	// in the same pass as h.blob.
	queue *multisha.Queue
	span  hash.Hash
	sums  [][sha256.Size]byte
}

func newBlobHasher(segmentSize int64, lanes bool) *blobHasher {
	h := &blobHasher{blob: sha256.New(), span: sha256.New(), segmentSize: segmentSize}
	if lanes {
		h.queue = multisha.NewQueue(spanBacklog, func(i int, sum [sha256.Size]byte) { h.sums[i] = sum })
	}
	return h
}

// write adds the next bytes of the blob to its digest, and to that of the current span if inSpan is set.
func (h *blobHasher) write(p []byte, inSpan bool) {
	if h.blob == nil {
		if inSpan {
			multisha.Write(h.span, p)
		}
		h.hashed += int64(len(p))
		return
	}
	for len(p) > 0 {
		if h.hashed > 0 && h.hashed%h.segmentSize == 0 {
			c := chunk{len: uint32(h.segmentSize), digest: multisha.State(h.blob)}
			h.chunks = c.append(h.chunks)
		}
		part := p[:min(int64(len(p)), h.segmentSize-h.hashed%h.segmentSize)]
		if inSpan {
			multisha.WriteBoth(h.blob, h.span, part, part)
		} else {
			multisha.Write(h.blob, part)
		}
		p, h.hashed = p[len(part):], h.hashed+int64(len(part))
	}
}

// writeUpTo adds b to the blob's digest, stopping at the blob offset given by end. It skips bytes that are already hashed.
func (h *blobHasher) writeUpTo(b *buffer, end int64) {
	end = min(end, b.end())
	if end > h.hashed {
		h.write(b.slice(Range{h.hashed, end}), false)
	}
}

// writeSpan adds the range r of b to the digests of the current span and the blob. The blob must already be hashed up to r.Start.
// Part of r may be hashed as well, because spans can share a byte.
func (h *blobHasher) writeSpan(b *buffer, r Range) {
	p := b.slice(r)
	if h.queue != nil {
		h.writeUpTo(b, r.End)
		h.queue.Write(p, b.retain())
		return
	}
	known := min(h.hashed, r.End) - r.Start
	h.span.Write(p[:known])
	h.write(p[known:], true)
}

// endSpan completes the current span.
func (h *blobHasher) endSpan() {
	h.sums = append(h.sums, [sha256.Size]byte{})
	if h.queue != nil {
		h.queue.End()
		return
	}
	h.span.Sum(h.sums[len(h.sums)-1][:0])
	h.span.Reset()
}

// finishSpans releases all buffers, and puts the digests of the spans into their rows.
func (h *blobHasher) finishSpans(rows []byte) {
	if h.queue != nil {
		h.queue.Flush()
	}
	for i := range len(rows) / rowSize {
		copy(rows[i*rowSize+rowDigest:], h.sums[i][:])
	}
}

// finish is finishSpans, and returns the blob's digest.
func (h *blobHasher) finish(rows []byte) Digest {
	h.finishSpans(rows)
	return DigestFromSum([sha256.Size]byte(h.blob.Sum(nil)))
}
