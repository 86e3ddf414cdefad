package squashfs

// A Type is the type of an inode.
type Type uint16

// The basic inode types, numbered as on disk. Each has an extended form, whose number is higher by Socket.
const (
	Dir Type = iota + 1
	Regular
	Symlink
	BlockDevice
	CharDevice
	Fifo
	Socket
)

// An Inode is the metadata of a file.
type Inode struct {
	Ref          int64 // shared by the hard links of a file
	Type         Type
	Mode         uint16
	UID, GID     uint32
	ModTime      uint32 // Unix seconds
	Links        uint32
	Size         int64  // of a regular file or a directory listing
	Target       string // of a symbolic link
	Major, Minor uint32
	Xattrs       map[string]string

	start          int64 // of the first data block, or reference to the directory listing
	fragment, tail uint32
	sizes          cursor // at the list of block sizes
}

// A Block is a data or fragment block as it is stored.
type Block struct {
	Start, Size int64
	Codec       Codec
}

// An Extent says that Len bytes of a file at FileOffset are at Offset of the decompressed Block.
type Extent struct {
	Block                   Block
	FileOffset, Offset, Len int64
}

func (f *FS) inode(ref int64) *Inode {
	c := f.cursor(f.super.InodeTable, ref)
	in := &Inode{Ref: ref, Type: Type(c.u16()), Mode: c.u16() & 0o7777, Links: 1}
	in.UID, in.GID, in.ModTime = f.id(c.u16()), f.id(c.u16()), c.u32()
	c.skip(4) // inode number
	extended := in.Type > Socket
	if extended {
		in.Type -= Socket
	}
	switch in.Type {
	case Dir:
		in.readDir(c, extended)
	case Regular:
		in.readRegular(c, extended)
	case Symlink:
		in.Links, in.Target = c.u32(), c.text()
	case BlockDevice, CharDevice:
		in.Links = c.u32()
		dev := c.u32()
		in.Major, in.Minor = dev>>8&0xfff, dev&0xff|dev>>12&0xfff00
	case Fifo, Socket:
		in.Links = c.u32()
	default:
		f.corrupt("unknown inode type")
	}
	if extended {
		in.Xattrs = f.xattrs(c.u32())
	}
	if in.Size < 0 {
		f.corrupt("file of %d bytes", in.Size)
	}
	in.sizes = *c
	return in
}

func (in *Inode) readDir(c *cursor, extended bool) {
	if extended {
		in.Links, in.Size, in.start = c.u32(), int64(c.u32()), int64(c.u32())
		c.skip(6) // parent, length of the lookup index
	} else {
		in.start, in.Links, in.Size = int64(c.u32()), c.u32(), int64(c.u16())
	}
	in.start = in.start<<16 | int64(c.u16())
}

func (in *Inode) readRegular(c *cursor, extended bool) {
	if !extended {
		in.start, in.fragment, in.tail, in.Size = int64(c.u32()), c.u32(), c.u32(), int64(c.u32())
		return
	}
	in.start, in.Size = c.i64(), c.i64()
	c.skip(8) // bytes in holes
	in.Links, in.fragment, in.tail = c.u32(), c.u32(), c.u32()
}

func (f *FS) id(i uint16) uint32 {
	return f.record(f.super.IDTable, uint32(i), uint32(f.super.IDs), 4).u32()
}

var xattrPrefixes = [...]string{"user.", "trusted.", "security."}

func (f *FS) xattrs(i uint32) map[string]string {
	const (
		outOfLine = 1 << 8
		maxBytes  = 1 << 20 // of one file's attributes
	)
	if i == none || f.super.XattrTable < 0 {
		return nil
	}
	header := f.read(f.super.XattrTable, 16)
	table := int64(le.Uint64(header))
	set := f.record(f.super.XattrTable+16, i, le.Uint32(header[8:]), 16)
	c := f.cursor(table, set.i64())
	attrs, total := map[string]string{}, 0
	for n := set.u32(); n > 0 && f.err == nil; n-- {
		kind := c.u16()
		name := string(c.bytes(int(c.u16())))
		value := c.text()
		if kind&outOfLine != 0 && len(value) == 8 {
			value = f.cursor(table, int64(le.Uint64([]byte(value)))).text()
			kind &^= outOfLine
		}
		if total += 8 + len(name) + len(value); total > maxBytes || int(kind) >= len(xattrPrefixes) {
			f.corrupt("extended attribute set %d", i)
			break
		}
		attrs[xattrPrefixes[kind]+name] = value
	}
	return attrs
}

// block decodes the size word of the block at start.
func (f *FS) block(start int64, word uint32) Block {
	const stored = 1 << 24
	b := Block{start, int64(word &^ stored), Codec(f.super.Codec)}
	if word&stored != 0 {
		b.Codec = Stored
	}
	return b
}

// NumBlocks returns the number of data blocks of a regular file, including holes and excluding its fragment.
func (f *FS) NumBlocks(in *Inode) int64 {
	n := in.Size >> f.super.BlockLog
	if in.fragment == none && in.Size%int64(f.super.BlockSize) != 0 {
		n++
	}
	return n
}

// Extents calls visit for the data of a regular file, in file order. Holes are left out.
func (f *FS) Extents(in *Inode, visit func(Extent) error) error {
	blockSize := int64(f.super.BlockSize)
	emit := func(x Extent) {
		b, end := x.Block, x.Offset+x.Len
		if b.Size == 0 || b.Size > blockSize || end > blockSize || b.Codec == Stored && end > b.Size {
			f.corrupt("size of the block at offset %d", b.Start)
		}
		if f.inside(b.Start, b.Size) {
			f.fail(visit(x))
		}
	}
	sizes, start, at := in.sizes, in.start, int64(0)
	for n := f.NumBlocks(in); n > 0 && f.err == nil; n-- {
		b := f.block(start, sizes.u32())
		if b.Size > 0 {
			emit(Extent{b, at, 0, min(blockSize, in.Size-at)})
		}
		start, at = start+b.Size, at+blockSize
	}
	if at < in.Size && f.err == nil {
		c := f.record(f.super.FragmentTable, in.fragment, f.super.Fragments, 16)
		emit(Extent{f.block(c.i64(), c.u32()), at, int64(in.tail), in.Size - at})
	}
	return f.err
}
