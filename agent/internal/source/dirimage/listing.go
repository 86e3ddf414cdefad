// Package dirimage presents a directory tree as the layers of an image, without reading its files.
//
//  1. One node lists the tree as its user (walk.go). That is also the permission check.
//  2. The files are dealt to layers, which are their contents without any headers: a large file alone, and small ones
//     in packs (layers.go). A layer is named by the paths, inodes, sizes and times of its files, so an unchanged one
//     is found in the cache. The holes of sparse files are left out (sparse.go).
//  3. The Listing travels with the resolved image (encoding.go). Mounts take their file system from it, and seeds read
//     any range of a layer from the files that it names (reader.go).
//
// The listing is not atomic. But each file is read in the listed version or not at all.
package dirimage

import (
	"cmp"
	"fmt"
	"slices"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/internal/source/userfile"
	"github.com/muster-hpc/muster/ztoc"
)

// The limits of a directory.
const (
	MaxEntries = 500_000
	MaxSize    = 1 << 44 // of all files together, bytes
	maxPath    = 4095
	// maxEncoded leaves room for the rest of a resolved image, and for two rounds of base64 in the response to a lease.
	maxEncoded = 16 << 20
	maxDecoded = 256 << 20
)

// An Entry is one name in the tree.
type Entry struct {
	Name string // relative to the root, which is "."
	userfile.Stat
	Rdev uint64
	// Link is the target of a symbolic link or, for a regular file, the Name under which its content is listed.
	Link string
	// Source is the real path of a file that was reached through a link out of the tree.
	Source string
	// Holes are the ranges of a sparse file that its layer leaves out, in order.
	Holes []ztoc.Range
}

// hasData reports whether the entry takes room in a layer.
func (e *Entry) hasData() bool {
	return e.Type() == syscall.S_IFREG && e.Link == "" && e.dataSize() > 0
}

// path is where the file is read, for a userfile.Dir of the root.
func (e *Entry) path() string { return cmp.Or(e.Source, e.Name) }

// A Listing is one version of a tree.
type Listing struct {
	Root   string    // its real path
	Layers [][]Entry // the files of each layer, in the order of their contents; there is at least one layer
	Rest   []Entry   // without data
	// Exits names entries that may lead to other files on another node. They are not encoded.
	Exits []string
}

// Len returns the number of entries.
func (l *Listing) Len() int {
	n := len(l.Rest)
	for _, files := range l.Layers {
		n += len(files)
	}
	return n
}

// LayerSize returns the size of a layer. That of a tree without any data is a zero byte, as blobs cannot be empty.
func (l *Listing) LayerSize(layer int) int64 {
	var size int64
	for i := range l.Layers[layer] {
		size += l.Layers[layer][i].dataSize()
	}
	return max(size, 1)
}

// Identity describes the content of a layer, for ztoc.IdentityOf. It includes the user unless all may read the files, so
// that a model which root has prestaged serves everybody who can list it.
func (l *Listing) Identity(layer int, uid int) string {
	b := []byte("directory")
	for _, e := range l.Layers[layer] {
		b = fmt.Append(b, "\n", e.Identity(cmp.Or(e.Source, l.Root+"/"+e.Name)))
		if len(e.Holes) > 0 {
			b = fmt.Append(b, " holes ", e.Holes)
		}
		if !e.isShared() {
			b = fmt.Append(b, " uid ", uid)
		}
	}
	return string(b)
}

// Describe returns a layer without its digest and content.
func (l *Listing) Describe(layer int) userfile.Layer {
	var key, inodes []byte
	public := true
	for _, e := range l.Layers[layer] {
		key = fmt.Appendf(key, "%q %v %v\n", e.path(), e.Size, e.Holes)
		inodes = fmt.Appendln(inodes, e.Number, e.Mount, e.ModTime)
		public = public && e.isShared()
	}
	return userfile.Layer{
		BlobRef: ztoc.BlobRef{Size: l.LayerSize(layer)}, Key: ztoc.DigestOf(key), Inodes: ztoc.DigestOf(inodes), Public: public,
	}
}

// InImage reports whether some file is in a file system image. Another node may then have another release of it, with the
// same attributes.
func (l *Listing) InImage() bool { return l.anyFile(func(e Entry) bool { return e.Mount.Image }) }

// InMemory reports whether some file can change while its attributes stay the same; see userfile.Mount.InMemory.
func (l *Listing) InMemory() bool { return l.anyFile(func(e Entry) bool { return e.Mount.InMemory() }) }

func (l *Listing) anyFile(is func(Entry) bool) bool {
	return slices.ContainsFunc(l.Layers, func(files []Entry) bool { return slices.ContainsFunc(files, is) })
}

// Entries returns what a layer adds to the file system. The last one also has all entries without data.
func (l *Listing) Entries(layer int) []ztoc.Entry {
	var entries []ztoc.Entry
	var offset int64
	for _, e := range l.Layers[layer] {
		entries = append(entries, e.at(offset))
		offset += e.dataSize()
	}
	if layer == len(l.Layers)-1 {
		for _, e := range l.Rest {
			entries = append(entries, e.at(0))
		}
	}
	return entries
}

var entryTypes = map[uint32]ztoc.EntryType{
	syscall.S_IFREG: ztoc.TypeReg, syscall.S_IFDIR: ztoc.TypeDir, syscall.S_IFLNK: ztoc.TypeSymlink,
	syscall.S_IFCHR: ztoc.TypeChar, syscall.S_IFBLK: ztoc.TypeBlock, syscall.S_IFIFO: ztoc.TypeFifo,
}

func (e *Entry) at(offset int64) ztoc.Entry {
	z := ztoc.Entry{
		Name: e.Name, Type: entryTypes[e.Type()], Linkname: e.Link, Mode: int64(e.Mode & 0o7777),
		UID: int(e.UID), GID: int(e.GID), ModTime: time.Unix(0, e.ModTime),
		Devmajor: int64(unix.Major(e.Rdev)), Devminor: int64(unix.Minor(e.Rdev)),
	}
	switch {
	case z.Type != ztoc.TypeReg:
	case e.Link != "":
		z.Type = ztoc.TypeHardlink
	case len(e.Holes) > 0:
		z.Offset, z.Size, z.Sparse = offset, e.Size, e.extents(offset)
	case e.Size > 0:
		z.Offset, z.Size = offset, e.Size
	}
	return z
}

// Find returns the entry of a name, or nil. For a further name of a regular file, it returns the first.
func (l *Listing) Find(name string) *Entry {
	for _, entries := range append([][]Entry{l.Rest}, l.Layers...) {
		for i := range entries {
			e := &entries[i]
			if e.Name == name && e.Type() == syscall.S_IFREG && e.Link != "" && e.Link != name {
				return l.Find(e.Link)
			}
			if e.Name == name {
				return e
			}
		}
	}
	return nil
}
