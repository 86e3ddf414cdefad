package store

import (
	"hash/crc32"
	"sync/atomic"
	"unsafe"

	"github.com/muster-hpc/muster/ztoc"
)

// Readers cannot verify a blob with an identity digest, so the store does: such a blob's presence table is followed by a
// CRC-32C of each block. A block that does not match, after power loss or damage, is absent.

// checksums are the mapped checksums of a blob. They are nil for one that has a content digest.
type checksums []uint32

// checksumsLen returns the size of a blob's checksums in bytes, rounded up to whole pages.
func checksumsLen(ref ztoc.BlobRef) int64 {
	if !ref.Digest.IsIdentity() {
		return 0
	}
	return (blocks(ref.Size)*4 + 4095) / 4096 * 4096
}

// mapChecksums returns the checksums at the end of a blob's mapping.
func mapChecksums(m []byte, ref ztoc.BlobRef) checksums {
	n := checksumsLen(ref)
	if n == 0 {
		return nil
	}
	return unsafe.Slice((*uint32)(unsafe.Pointer(&m[int64(len(m))-n])), blocks(ref.Size))
}

// set records the checksums of the whole blocks p at off.
func (c checksums) set(p []byte, off int64) {
	for block := off / BlockSize; c != nil && len(p) > 0; block++ {
		n := min(len(p), BlockSize)
		atomic.StoreUint32(&c[block], crc32.Checksum(p[:n], castagnoli))
		p = p[n:]
	}
}

// damagedBlocks checks p, which was just read from offset off, and returns the blocks that fail their checksum.
func (f *file) damagedBlocks(p []byte, off int64) (damaged []int64, err error) {
	if f.sums == nil {
		return nil, nil
	}
	read := ztoc.Range{Start: off, End: off + int64(len(p))}
	for block := off / BlockSize; block*BlockSize < read.End; block++ {
		r := ztoc.Range{Start: block * BlockSize, End: min((block+1)*BlockSize, f.ref.Size)}
		part := r.Intersect(read)
		content := p[part.Start-off : part.End-off]
		if part != r { // the checksum covers the whole block
			whole := make([]byte, r.Len())
			if _, err := f.f.ReadAt(whole, r.Start); err != nil {
				return nil, err
			}
			copy(whole[part.Start-r.Start:], content)
			content = whole
		}
		if crc32.Checksum(content, castagnoli) != atomic.LoadUint32(&f.sums[block]) {
			damaged = append(damaged, block)
		}
	}
	return damaged, nil
}
