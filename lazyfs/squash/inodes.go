package squash

import (
	"bytes"
	"fmt"
	"math"
	"slices"

	"github.com/muster-hpc/muster/lazyfs/tree"
)

// number is an inode's number in the file system.
func number(r tree.Row) uint32 { return uint32(r) + 1 }

// sorted are the names of directory d by their bytes. They are good until the next call.
func (e *encoder) sorted(d tree.Row) []tree.Dirent {
	e.kids = e.kids[:0]
	for i := range e.t.Dirents(d) {
		e.kids = append(e.kids, e.t.Dirent(d, i, e.look))
	}
	slices.SortFunc(e.kids, func(a, b tree.Dirent) int { return bytes.Compare(a.Name, b.Name) })
	return e.kids
}

// files writes the inodes of everything but directories, in the order in which directories name them: then most names that follow each
// other have inodes that do.
func (e *encoder) files() error {
	for d := range tree.Row(e.t.Len()) {
		for _, k := range e.sorted(d) {
			if e.at[k.Row] != unwritten || e.t.IsDir(k.Row) {
				continue
			}
			if err := e.file(k.Row); err != nil {
				return fmt.Errorf("%.200q: %w", e.t.AppendPath(nil, k.Row), err)
			}
		}
	}
	return nil
}

// begin writes what all inodes begin with.
func (e *encoder) begin(r tree.Row, a tree.Attr) error {
	uid, err := e.owner(a.UID)
	if err != nil {
		return err
	}
	gid, err := e.owner(a.GID)
	if err != nil {
		return err
	}
	e.at[r] = int64(len(e.inodes.data))
	b := le.AppendUint16(e.inodes.data, typeOf[a.Mode&modeType]+extended)
	b = le.AppendUint16(b, uint16(a.Mode&^modeType))
	b = le.AppendUint16(b, uid)
	b = le.AppendUint16(b, gid)
	b = le.AppendUint32(b, uint32(max(0, min(a.Mtime, math.MaxUint32))))
	e.inodes.data = le.AppendUint32(b, number(r))
	return nil
}

// file writes the inode of something that is no directory.
func (e *encoder) file(r tree.Row) error {
	a := e.t.Attr(r, e.look)
	if err := e.begin(r, a); err != nil {
		return err
	}
	xattrs := e.xattrsOf(r)
	switch typeOf[a.Mode&modeType] {
	case typeFile:
		return e.regular(r, a, xattrs)
	case typeLink:
		to := e.t.Readlink(r)
		e.inodes.data = le.AppendUint32(e.inodes.data, a.Nlink)
		e.inodes.data = le.AppendUint32(e.inodes.data, uint32(len(to)))
		e.inodes.data = append(e.inodes.data, to...)
	case typeBlock, typeChar:
		e.inodes.data = le.AppendUint32(e.inodes.data, a.Nlink)
		e.inodes.data = le.AppendUint32(e.inodes.data, a.Rdev)
	case typeFifo:
		e.inodes.data = le.AppendUint32(e.inodes.data, a.Nlink)
	}
	e.inodes.data = le.AppendUint32(e.inodes.data, xattrs)
	return nil
}

// regular writes the rest of a regular file's inode.
func (e *encoder) regular(r tree.Row, a tree.Attr, xattrs uint32) error {
	blocks := (a.Size + blockSize - 1) / blockSize
	if int64(len(e.inodes.data))+4*blocks > maxMeta {
		return fmt.Errorf("%w: %d bytes, which is too much for its tables", ErrImpossible, a.Size)
	}
	if e.packed != nil {
		e.packedFile(r, a, xattrs)
		return nil
	}
	start, holes := int64(0), int64(0)
	x := e.t.Extent(r, 0)
	apart := a.Size > 0 && (x.Layer < 0 || x.Len < a.Size)
	switch {
	case apart:
		start = e.im.Size
	case a.Size > 0:
		start = e.layers[x.Layer] + x.Offset
		if x.Offset+x.Len > e.t.Layers()[x.Layer].Size {
			return fmt.Errorf("layer %d ends before it: %w", x.Layer, tree.ErrCorrupt)
		}
	}
	head := len(e.inodes.data)
	e.inodes.data = append(e.inodes.data, make([]byte, 40)...)
	for off := int64(0); off < a.Size; off += blockSize {
		n := min(blockSize, a.Size-off)
		if apart && !e.copyBlock(r, off, n) {
			holes += n
			e.inodes.data = le.AppendUint32(e.inodes.data, 0)
			continue
		}
		e.inodes.data = le.AppendUint32(e.inodes.data, uint32(n)|whole)
	}
	appendFileHead(e.inodes.data[head:head], a, location{start: start, holes: holes, fragment: noNumber}, xattrs)
	return nil
}

// A location is where a regular file's data is.
type location struct {
	start, holes     int64  // the offset of its first block, and how many bytes are not stored
	fragment, offset uint32 // the block that it shares with other small files, or noNumber, and where it is in that
}

// appendFileHead appends the 40 bytes of a regular file's inode that precede its block sizes.
func appendFileHead(b []byte, a tree.Attr, at location, xattrs uint32) []byte {
	b = le.AppendUint64(b, uint64(at.start))
	b = le.AppendUint64(b, uint64(a.Size))
	b = le.AppendUint64(b, uint64(at.holes))
	b = le.AppendUint32(b, a.Nlink)
	b = le.AppendUint32(b, at.fragment)
	b = le.AppendUint32(b, at.offset)
	return le.AppendUint32(b, xattrs)
}

// copyBlock places the n bytes from off of r behind what is there already; false when they are all in a hole.
func (e *encoder) copyBlock(r tree.Row, off, n int64) (data bool) {
	if x := e.t.Extent(r, off); x.Layer < 0 && x.Len >= n {
		return false
	}
	for n > 0 {
		x := e.t.Extent(r, off)
		x.Len = min(x.Len, n)
		if x.Layer < 0 {
			e.im.Size += x.Len
		} else {
			e.place(x)
		}
		off, n = off+x.Len, n-x.Len
	}
	return true
}

// directories writes names and inodes of directories. Rows of parents are lower than those of their children.
func (e *encoder) directories() error {
	for d := tree.Row(e.t.Len()); d > 0; {
		d--
		if !e.t.IsDir(d) {
			continue
		}
		first := int64(len(e.names.data))
		index, parts := e.list(d)
		size := int64(len(e.names.data)) - first + 3 // readers count three bytes for . and ..
		a := e.t.Attr(d, e.look)
		if err := e.begin(d, a); err != nil {
			return err
		}
		if len(e.names.data)+len(e.inodes.data) > maxMeta {
			return fmt.Errorf("%w: too many names", ErrImpossible)
		}
		at := e.ref(&e.names, first)
		b := le.AppendUint32(e.inodes.data, a.Nlink)
		b = le.AppendUint32(b, uint32(size))
		b = le.AppendUint32(b, uint32(at>>16))
		b = le.AppendUint32(b, number(e.t.Parent(d)))
		b = le.AppendUint16(b, parts)
		b = le.AppendUint16(b, uint16(at))
		b = le.AppendUint32(b, e.xattrsOf(d))
		e.inodes.data = append(b, index...)
	}
	return nil
}

// maxRun is how many names may share a head.
const maxRun = 256

// list writes the names of directory d in runs, each with a head: names whose inodes are in one metadata block, with numbers close to the
// first one's. It returns the directory's index: for the first run in each further metadata block where it is and its first name.
func (e *encoder) list(d tree.Row) (index []byte, parts uint16) {
	first := len(e.names.data)
	indexed := first / metaBlock
	for names := e.sorted(d); len(names) > 0; {
		block, base := e.at[names[0].Row]/metaBlock, int64(number(names[0].Row))
		n, size := 0, 0
		for n < min(len(names), maxRun) && size < metaBlock && e.at[names[n].Row]/metaBlock == block {
			if far := int64(number(names[n].Row)) - base; far != int64(int16(far)) {
				break
			}
			size += 8 + len(names[n].Name)
			n++
		}
		if here := len(e.names.data); here/metaBlock != indexed && parts < math.MaxUint16 {
			indexed = here / metaBlock
			parts++
			index = le.AppendUint32(index, uint32(here-first))
			index = le.AppendUint32(index, uint32(e.ref(&e.names, int64(here))>>16))
			index = le.AppendUint32(index, uint32(len(names[0].Name)-1))
			index = append(index, names[0].Name...)
		}
		b := le.AppendUint32(e.names.data, uint32(n-1))
		b = le.AppendUint32(b, uint32(e.ref(&e.inodes, e.at[names[0].Row])>>16))
		b = le.AppendUint32(b, uint32(base))
		for _, k := range names[:n] {
			b = le.AppendUint16(b, uint16(e.at[k.Row]%metaBlock))
			b = le.AppendUint16(b, uint16(int64(number(k.Row))-base))
			b = le.AppendUint16(b, typeOf[k.Mode])
			b = le.AppendUint16(b, uint16(len(k.Name)-1))
			b = append(b, k.Name...)
		}
		e.names.data = b
		names = names[n:]
	}
	return index, parts
}

// prefixes are the xattrs that squashfs knows, by their numbers.
var prefixes = [][]byte{[]byte("user."), []byte("trusted."), []byte("security.")}

// xattrsOf is the number of r's xattrs, which are written unless another inode has the same.
func (e *encoder) xattrsOf(r tree.Row) uint32 {
	if !e.t.HasXattrs(r, e.look) {
		return noNumber
	}
	var b []byte
	count := uint32(0)
	for name := range bytes.SplitSeq(bytes.TrimSuffix(e.t.AppendXattrNames(nil, r, e.look), []byte{0}), []byte{0}) {
		value, _ := e.t.Getxattr(r, name, e.look)
		for kind, p := range prefixes {
			if rest, ok := bytes.CutPrefix(name, p); ok {
				count++
				b = le.AppendUint16(b, uint16(kind))
				b = append(le.AppendUint16(b, uint16(len(rest))), rest...)
				b = append(le.AppendUint32(b, uint32(len(value))), value...)
			}
		}
	}
	if count == 0 {
		return noNumber
	}
	n, ok := e.sets[string(b)]
	if !ok {
		n = uint32(len(e.sets))
		e.sets[string(b)] = n
		e.xattrTable.data = le.AppendUint64(e.xattrTable.data, e.ref(&e.xattrs, int64(len(e.xattrs.data))))
		e.xattrTable.data = le.AppendUint32(e.xattrTable.data, count)
		e.xattrTable.data = le.AppendUint32(e.xattrTable.data, uint32(len(b)))
		e.xattrs.data = append(e.xattrs.data, b...)
	}
	return n
}
