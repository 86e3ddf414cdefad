package imagefile

import (
	"archive/tar"
	"io"
	"io/fs"
	"path"
)

const (
	maxMembers    = 1 << 16
	maxMemberName = 1 << 10
	maxLinks      = 8
)

// An Archive gives random access to the members of an uncompressed tar file.
type Archive struct {
	files map[string]*io.SectionReader
	links map[string]string // "docker save" stores a repeated layer as a link
}

// OpenArchive reads the headers of r and skips the content.
func OpenArchive(r *io.SectionReader) (*Archive, error) {
	a := &Archive{map[string]*io.SectionReader{}, map[string]string{}}
	stream := io.NewSectionReader(r, 0, r.Size())
	members := tar.NewReader(stream)
	for range maxMembers + 1 {
		h, err := members.Next()
		if err == io.EOF {
			return a, nil
		}
		if err != nil {
			return nil, invalid("truncated or corrupt archive: %w", err)
		}
		if len(h.Name)+len(h.Linkname) > maxMemberName {
			continue // no image refers to it
		}
		switch name := path.Clean(h.Name); h.Typeflag {
		case tar.TypeReg:
			offset, _ := stream.Seek(0, io.SeekCurrent)
			a.files[name] = io.NewSectionReader(r, offset, h.Size)
		case tar.TypeSymlink:
			a.links[name] = path.Join(path.Dir(name), h.Linkname)
		case tar.TypeLink:
			a.links[name] = path.Clean(h.Linkname)
		}
	}
	return nil, unsupported("the archive has more than %d members", maxMembers)
}

// Open returns a member as a section of the archive, or fs.ErrNotExist.
func (a *Archive) Open(name string) (*io.SectionReader, error) {
	for target, n := path.Clean(name), 0; n < maxLinks; target, n = a.links[target], n+1 {
		if f := a.files[target]; f != nil {
			return io.NewSectionReader(f.Outer()), nil
		}
	}
	return nil, &fs.PathError{Op: "archive member", Path: name, Err: fs.ErrNotExist}
}
