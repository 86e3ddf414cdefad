package squash

import "encoding/binary"

var le = binary.LittleEndian

const (
	superSize = 96
	metaBlock = 8192              // bytes of a metadata block
	metaHead  = 2                 // in front of each: its size, with stored when it is not compressed
	stored    = 1 << 15           // of a metadata block
	whole     = 1 << 24           // of a data block: not compressed
	none      = 1<<64 - 1         // no such table
	noNumber  = uint32(1<<32 - 1) // no fragment, no xattrs

	// Nothing is compressed (inodes, data, fragments, xattrs, owners), and there are no fragments.
	plainData = 1 << 1
	plain     = 1<<0 | plainData | 1<<3 | 1<<4 | 1<<8 | 1<<11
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

// A stream is what a row of metadata blocks holds, without their heads.
type stream []byte

// ref is how tables point at byte at of s: where its block begins on disk, counted from the first, and where it is in the block.
func (s stream) ref(at int64) uint64 {
	return uint64(at/metaBlock*(metaBlock+metaHead))<<16 | uint64(at%metaBlock)
}

// appendTo appends the blocks of s.
func (s stream) appendTo(b []byte) []byte {
	for len(s) > 0 {
		n := min(len(s), metaBlock)
		b = append(le.AppendUint16(b, uint16(n)|stored), s[:n]...)
		s = s[n:]
	}
	return b
}
