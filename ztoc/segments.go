package ztoc

import (
	"crypto/sha256"
	"encoding"
	"encoding/binary"
	"hash"
	"io"
)

// The index of a blob that is a single file records the state of its SHA-256 at regular offsets, in the chunk table, which
// such formats have no other use for. The stretches between them can then be hashed at the same time. The states need not be
// trusted: if every segment leads to the next state, together they are the computation of the blob's digest.

// segmentSize is a multiple of SHA-256's block size, so a state is just its eight words.
const segmentSize = 16 << 20

// stateMagic starts a marshalled state of crypto/sha256. The words, a partial block and the length follow.
const stateMagic = "sha\x03"

// A Segment is a part of a blob that can be verified on its own.
type Segment struct {
	Range
	from, to [sha256.Size]byte // states; from is unused at the start of the blob, and to is the digest at its end
	last     bool
}

// Segments divides a blob. It has its digest if all of them match. The result is nil if z has no states for such a blob.
func (z *Ztoc) Segments(blob BlobRef) []Segment {
	states := int64(len(z.chunks) / chunkSize)
	digest, err := rawSum(blob.Digest)
	if err != nil || z.Format.Chunked() || states == 0 || states != (blob.Size-1)/segmentSize {
		return nil
	}
	list := make([]Segment, states+1)
	for i := range states {
		state := z.chunk(uint32(i)).digest
		list[i].End, list[i].to = (i+1)*segmentSize, state
		list[i+1].Start, list[i+1].from = (i+1)*segmentSize, state
	}
	list[states].End, list[states].to, list[states].last = blob.Size, digest, true
	return list
}

// Matches hashes the segment's bytes, which r starts with, through buf. If it returns false, they or the index are wrong.
func (s Segment) Matches(r io.Reader, buf []byte) (bool, error) {
	h := sha256.New()
	if s.Start > 0 {
		state := append([]byte(stateMagic), s.from[:]...)
		state = binary.BigEndian.AppendUint64(append(state, make([]byte, sha256.BlockSize)...), uint64(s.Start))
		if err := h.(encoding.BinaryUnmarshaler).UnmarshalBinary(state); err != nil {
			return false, err
		}
	}
	if n, err := io.CopyBuffer(h, io.LimitReader(r, s.Len()), buf); err != nil || n < s.Len() {
		return false, err
	}
	if s.last {
		return [sha256.Size]byte(h.Sum(nil)) == s.to, nil
	}
	return stateOf(h) == s.to, nil
}

// endSegment records the state of the blob's hash after a whole segment.
func (z *Ztoc) endSegment(h hash.Hash) {
	c := chunk{len: segmentSize, digest: stateOf(h)}
	z.chunks = c.append(z.chunks)
}

func stateOf(h hash.Hash) [sha256.Size]byte {
	b, _ := h.(encoding.BinaryMarshaler).MarshalBinary() // crypto/sha256 never fails
	return [sha256.Size]byte(b[len(stateMagic):])
}
