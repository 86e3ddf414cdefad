// Package squashfs reads the metadata of a squashfs 4.0 file system: which files it has and where their blocks are.
//
// muster serves a squashfs like any other layer, by fetching, verifying and decompressing single blocks. That needs
// the position of every block, which squashfuse and file-level libraries do not expose. The format is described in
// the Linux kernel's Documentation/filesystems/squashfs.rst.
//
// The input is untrusted: every size is bounded and directory cycles are detected.
package squashfs

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
)

// Errors of this package wrap one of these, or an error of the underlying reader.
var (
	ErrCorrupt     = errors.New("corrupt squashfs")
	ErrUnsupported = errors.New("unsupported squashfs")
)

const (
	magic           = "hsqs"
	superblockSize  = 96
	maxBlockSize    = 1 << 20
	metadataSize    = 8 << 10
	hasCodecOptions = 1 << 10 // superblock flag
	none            = 1<<32 - 1
)

var le = binary.LittleEndian

type superblock struct {
	Magic                                            [4]byte
	Inodes, ModTime, BlockSize, Fragments            uint32
	Codec, BlockLog, Flags, IDs, Major, Minor        uint16
	Root, Size, IDTable, XattrTable                  int64
	InodeTable, DirTable, FragmentTable, ExportTable int64
}

// An FS is an open file system. It is not safe for concurrent use.
type FS struct {
	r     io.ReaderAt
	super superblock
	cache [509]metadataBlock // direct-mapped by position
	err   error              // the first failure; later reads return zeros
}

type metadataBlock struct {
	pos, next int64
	data      []byte
}

// Open checks the superblock of the file system in the first size bytes of r.
func Open(r io.ReaderAt, size int64) (*FS, error) {
	if size < superblockSize {
		return nil, fmt.Errorf("%w: only %d bytes", ErrCorrupt, size)
	}
	f := &FS{r: r}
	s := &f.super
	if err := binary.Read(io.NewSectionReader(r, 0, size), le, s); err != nil {
		return nil, err
	}
	switch {
	case string(s.Magic[:]) != magic:
		f.corrupt("no superblock")
	case s.Major != 4 || s.Minor != 0:
		f.unsupported("version %d.%d; only 4.0 is read", s.Major, s.Minor)
	case s.BlockLog < 12 || s.BlockLog > 20 || s.BlockSize != 1<<s.BlockLog:
		f.corrupt("block size %d", s.BlockSize)
	case s.Size < superblockSize || s.Size > size:
		f.corrupt("truncated to %d of %d bytes", size, s.Size)
	case s.Codec > uint16(codecZstd) || decoders[Codec(s.Codec)] == nil:
		f.unsupported("compression method %d; use gzip, lzo, lz4, xz or zstd", s.Codec)
	case Codec(s.Codec) == codecXZ && s.Flags&hasCodecOptions != 0:
		if options := f.cursor(superblockSize, 0).bytes(8); le.Uint32(options[4:]) != 0 {
			f.unsupported("xz with BCJ filters; rebuild it without -Xbcj")
		}
	}
	return f, f.err
}

// Tables returns where the metadata starts and ends. It follows the file data.
func (f *FS) Tables() (start, end int64) {
	return min(max(f.super.InodeTable, 0), f.super.Size), f.super.Size
}

func (f *FS) fail(err error) {
	if f.err == nil {
		f.err = err
	}
}

func (f *FS) corrupt(format string, args ...any) {
	f.fail(fmt.Errorf("%w: %s", ErrCorrupt, fmt.Sprintf(format, args...)))
}

func (f *FS) unsupported(format string, args ...any) {
	f.fail(fmt.Errorf("%w: %s", ErrUnsupported, fmt.Sprintf(format, args...)))
}

// inside checks that n bytes at pos are part of the file system, and that nothing has failed.
func (f *FS) inside(pos, n int64) bool {
	if pos < superblockSize || pos > f.super.Size-n {
		f.corrupt("%d bytes at offset %d are out of bounds", n, pos)
	}
	return f.err == nil
}

func (f *FS) read(pos, n int64) []byte {
	b := make([]byte, n)
	if f.inside(pos, n) {
		if got, err := f.r.ReadAt(b, pos); got < len(b) {
			f.fail(err)
		}
	}
	return b
}

// cached returns the block at pos, calling load unless it is in the cache.
func (f *FS) cached(pos int64, load func() (data []byte, next int64)) metadataBlock {
	slot := &f.cache[uint64(pos)%uint64(len(f.cache))]
	if slot.pos != pos || slot.data == nil {
		slot.pos = pos
		slot.data, slot.next = load()
	}
	return *slot
}

// metadata returns the decompressed metadata block at pos.
func (f *FS) metadata(pos int64) metadataBlock {
	return f.cached(pos, func() ([]byte, int64) {
		const stored = 1 << 15
		header := int64(le.Uint16(f.read(pos, 2)))
		size := header &^ stored
		data := f.read(pos+2, size)
		if header&stored == 0 && f.err == nil {
			out := make([]byte, metadataSize)
			n, err := Codec(f.super.Codec).decode(out, data)
			f.fail(err)
			data = out[:n]
		}
		if len(data) == 0 {
			f.corrupt("empty metadata block at offset %d", pos)
		}
		return data, pos + 2 + size
	})
}

// A cursor reads consecutive metadata blocks as one stream.
type cursor struct {
	f    *FS
	rest []byte
	next int64
}

// cursor starts at ref, which holds the position of a block in its table and, in the low 16 bits, an offset in it.
func (f *FS) cursor(table, ref int64) *cursor {
	b := f.metadata(table + ref>>16)
	offset := int(ref & 0xffff)
	if offset > len(b.data) {
		f.corrupt("offset %d in a metadata block of %d bytes", offset, len(b.data))
		offset = 0
	}
	return &cursor{f, b.data[offset:], b.next}
}

// record starts at record i of a lookup table, whose list of metadata blocks is at index.
func (f *FS) record(index int64, i, count uint32, size int64) *cursor {
	if i >= count {
		f.corrupt("record %d of a table of %d", i, count)
	}
	at := int64(i) * size
	pos := index + at/metadataSize*8
	// Pointers are cached under negative keys, apart from metadata blocks.
	pointer := f.cached(-pos, func() ([]byte, int64) { return []byte{}, int64(le.Uint64(f.read(pos, 8))) })
	f.inside(pointer.next, 2)
	return f.cursor(pointer.next, at%metadataSize)
}

// bytes returns the next n bytes, which the caller must not modify.
func (c *cursor) bytes(n int) []byte {
	if n <= len(c.rest) {
		b := c.rest[:n]
		c.rest = c.rest[n:]
		return b
	}
	out := make([]byte, n)
	for at := 0; at < n && c.f.err == nil; {
		if len(c.rest) == 0 && c.f.inside(c.next, 2) {
			b := c.f.metadata(c.next)
			c.rest, c.next = b.data, b.next
		}
		k := copy(out[at:], c.rest)
		at, c.rest = at+k, c.rest[k:]
	}
	return out
}

func (c *cursor) skip(n int)  { c.bytes(n) }
func (c *cursor) u16() uint16 { return le.Uint16(c.bytes(2)) }
func (c *cursor) u32() uint32 { return le.Uint32(c.bytes(4)) }
func (c *cursor) i64() int64  { return int64(le.Uint64(c.bytes(8))) }

// text reads a string that follows its 32-bit length: a link target or the value of an extended attribute.
func (c *cursor) text() string {
	n := c.u32()
	if n > 64<<10 {
		c.f.corrupt("string of %d bytes", n)
		return ""
	}
	return string(c.bytes(int(n)))
}
