package ztoc

import (
	"crypto/sha256"

	"github.com/muster-hpc/muster/internal/multisha"
)

// An index that was built by reading its blob records the blob's SHA-256 state at regular offsets. The states are stored in the
// chunk table, which these formats do not otherwise use. The segments between the offsets can then be hashed in parallel. The
// states need not be trusted: checking that each segment produces the next state repeats the whole computation of the blob's
// digest.

// Segment sizes are multiples of SHA-256's block size, so a state is just its eight words.
const (
	// layerSegment is for tar layers. It is small, so that a layer of a few megabytes fills the vector lanes.
	layerSegment = 1 << 20
	// fileSegment is for raw and squashfs blobs. Releases up to 0.2.0 use their segments only if they have this size.
	fileSegment = 16 << 20
)

// A Segment is a part of a blob that can be verified on its own.
type Segment struct {
	Range
	hashStates
}

// hashStates is embedded in Segment so that multisha.Verify can take several Segments at once. The alias keeps the field unexported.
type hashStates = multisha.Segment

// Segments divides a blob into segments. If all of them match, the blob matches its digest. The result is nil if z has no hash
// states for such a blob.
func (z *Ztoc) Segments(blob BlobRef) []Segment {
	count := int64(len(z.chunks) / chunkSize)
	digest, err := rawSum(blob.Digest)
	if err != nil || z.Format.Chunked() || count == 0 {
		return nil
	}
	segmentSize := int64(z.chunk(0).len)
	if segmentSize != layerSegment && segmentSize != fileSegment || count != (blob.Size-1)/segmentSize {
		return nil
	}
	states := make([][sha256.Size]byte, count)
	for i := range states {
		states[i] = z.chunk(uint32(i)).digest
	}
	var list []Segment
	for i, s := range multisha.Split(blob.Size, segmentSize, states, digest) {
		start := int64(i) * segmentSize
		list = append(list, Segment{Range{start, min(start+segmentSize, blob.Size)}, s})
	}
	return list
}
