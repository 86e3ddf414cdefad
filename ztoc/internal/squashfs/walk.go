package squashfs

import (
	"io/fs"
	"iter"
	"path"
	"strings"
)

const (
	maxPath     = 4096
	maxSymlinks = 40
)

// entries yields the name and inode reference of each entry of a directory.
func (f *FS) entries(dir *Inode) iter.Seq2[string, int64] {
	return func(yield func(string, int64) bool) {
		left := dir.Size - 3 // the size counts "." and "..", which are not stored
		if left <= 0 {
			return
		}
		c := f.cursor(f.super.DirTable, dir.start)
		for left > 0 && f.err == nil {
			count, block := int64(c.u32())+1, int64(c.u32())
			c.skip(4) // base of the inode numbers
			left -= 12
			for range count {
				offset := int64(c.u16())
				c.skip(4) // inode number, type
				name := string(c.bytes(int(c.u16()) + 1))
				left -= 8 + int64(len(name))
				if left < 0 || name == "." || name == ".." || strings.ContainsAny(name, "/\x00") {
					f.corrupt("directory entry %.80q", name)
				}
				if f.err != nil || !yield(name, block<<16|offset) {
					return
				}
			}
		}
	}
}

// Walk calls visit for every file, each directory before its entries. The root is named ".".
func (f *FS) Walk(visit func(name string, in *Inode) error) error {
	seen := map[int64]bool{} // directories
	var walk func(name string, ref int64)
	walk = func(name string, ref int64) {
		in := f.inode(ref)
		switch {
		case seen[ref]:
			f.corrupt("directory %.200q has two names", name)
		case name == "." && in.Type != Dir:
			f.corrupt("the root is not a directory")
		case len(name) > maxPath:
			f.unsupported("a path is longer than %d bytes", maxPath)
		}
		if f.err != nil {
			return
		}
		if f.fail(visit(name, in)); in.Type != Dir {
			return
		}
		seen[ref] = true
		for child, ref := range f.entries(in) {
			walk(path.Join(name, child), ref)
		}
	}
	walk(".", f.super.Root)
	return f.err
}

// lookup follows a path and the symbolic links in it. It returns nil if there is no such file.
func (f *FS) lookup(name string) *Inode {
	stack, links := []*Inode{f.inode(f.super.Root)}, 0
	for name != "" && f.err == nil {
		var part string
		part, name, _ = strings.Cut(name, "/")
		switch part {
		case "", ".":
			continue
		case "..":
			stack = stack[:max(1, len(stack)-1)]
			continue
		}
		switch in := f.child(stack[len(stack)-1], part); {
		case in == nil || links > maxSymlinks || len(name) > maxPath:
			return nil
		case in.Type == Symlink:
			name, links = in.Target+"/"+name, links+1
			if path.IsAbs(name) {
				stack = stack[:1]
			}
		default:
			stack = append(stack, in)
		}
	}
	return stack[len(stack)-1]
}

func (f *FS) child(dir *Inode, name string) *Inode {
	if dir.Type == Dir {
		for n, ref := range f.entries(dir) {
			if n == name {
				return f.inode(ref)
			}
		}
	}
	return nil
}

// ReadFile returns a regular file of at most limit bytes, or fs.ErrNotExist.
func (f *FS) ReadFile(name string, limit int64) ([]byte, error) {
	in := f.lookup(name)
	switch {
	case f.err != nil:
		return nil, f.err
	case in == nil || in.Type != Regular:
		return nil, fs.ErrNotExist
	case in.Size > limit:
		f.unsupported("%s has %d bytes, the limit is %d", name, in.Size, limit)
		return nil, f.err
	}
	data := make([]byte, in.Size)
	return data, f.Extents(in, func(x Extent) error {
		block := make([]byte, x.Offset+x.Len)
		err := x.Block.Codec.Decompress(block, f.read(x.Block.Start, x.Block.Size))
		copy(data[x.FileOffset:], block[x.Offset:])
		return err
	})
}
