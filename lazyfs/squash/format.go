package squash

import "encoding/binary"

var le = binary.LittleEndian

const (
	superSize = 96
	metaBlock = 8192              // bytes of a metadata block
	stored    = 1 << 15           // in the size that precedes a metadata block: not compressed
	whole     = 1 << 24           // of a data block: not compressed
	none      = 1<<64 - 1         // no such table
	noNumber  = uint32(1<<32 - 1) // no fragment, no xattrs

	// Nothing is compressed (inodes, data, fragments, xattrs, owners), and there are no fragments.
	plain = 1<<0 | 1<<1 | 1<<3 | 1<<4 | 1<<8 | 1<<11
	// Everything may be compressed, and identical files share their data.
	deduplicated = 1 << 6

	fragmentEntry = 16 // bytes
)

// Types of inodes. In the inode table they are the extended forms, extended higher: these have room for everything.
const (
	typeDir = iota + 1
	typeFile
	typeLink
	typeBlock
	typeChar
	typeFifo

	extended = 7
)

// typeOf is the type of an inode by the type bits of its mode.
var typeOf = map[uint32]uint16{
	0o040000: typeDir, 0o100000: typeFile, 0o120000: typeLink, 0o060000: typeBlock, 0o020000: typeChar, 0o010000: typeFifo,
}

const modeType = 0o170000

// A stream is a table that is stored as a sequence of metadata blocks.
type stream struct {
	data   []byte
	blocks []byte // the encoded form of as much data as was needed so far
	ends   []int  // of each block in blocks
}

// ref is how tables point at byte at of s: the offset of its block from the first one, and its offset in the block.
// The data of earlier blocks must be final.
func (e *encoder) ref(s *stream, at int64) uint64 {
	return uint64(len(e.encode(s, int(at/metaBlock))))<<16 | uint64(at%metaBlock)
}

// encode returns the first n blocks of s.
func (e *encoder) encode(s *stream, n int) []byte {
	if n == 0 {
		return nil
	}
	for i := len(s.ends); i < n; i++ {
		data := s.data[i*metaBlock : min((i+1)*metaBlock, len(s.data))]
		head := uint16(len(data)) | stored
		if e.packed != nil {
			if small := e.deflater.shrink(data); len(small) < len(data) {
				data, head = small, uint16(len(small))
			}
		}
		s.blocks = append(le.AppendUint16(s.blocks, head), data...)
		s.ends = append(s.ends, len(s.blocks))
	}
	return s.blocks[:s.ends[n-1]]
}
