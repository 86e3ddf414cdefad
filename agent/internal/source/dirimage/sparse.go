package dirimage

import (
	"io"
	"slices"

	"github.com/muster-hpc/muster/ztoc"
)

// dataSize returns how many bytes of a layer a regular file takes.
func (e *Entry) dataSize() int64 {
	size := e.Size
	for _, hole := range e.Holes {
		size -= hole.Len()
	}
	return size
}

// extents returns the data of a regular file that begins at an offset of its layer. It is not nil.
func (e *Entry) extents(offset int64) []ztoc.Extent {
	extents := []ztoc.Extent{}
	var at int64
	for _, hole := range append(slices.Clip(e.Holes), ztoc.Range{Start: e.Size, End: e.Size}) {
		if hole.Start > at {
			extents = append(extents, ztoc.Extent{FileOff: at, Offset: offset, Len: hole.Start - at})
		}
		offset, at = offset+hole.Start-at, hole.End
	}
	return extents
}

// HasHoles reports whether a file is sparse. Release 0.1.0 cannot decode such a listing.
func (l *Listing) HasHoles() bool {
	return slices.ContainsFunc(append([][]Entry{l.Rest}, l.Layers...), func(entries []Entry) bool {
		return slices.ContainsFunc(entries, func(e Entry) bool { return len(e.Holes) > 0 })
	})
}

// A dataReader reads a file without its holes, as its layer has it. Reads must be within that data.
type dataReader struct {
	file    io.ReaderAt
	extents []ztoc.Extent
}

func (r dataReader) ReadAt(p []byte, off int64) (int, error) {
	want := ztoc.Range{Start: off, End: off + int64(len(p))}
	for _, x := range r.extents {
		part := want.Intersect(ztoc.Range{Start: x.Offset, End: x.Offset + x.Len})
		if part.Empty() {
			continue
		}
		if _, err := r.file.ReadAt(p[part.Start-off:part.End-off], x.FileOff+part.Start-x.Offset); err != nil {
			return 0, err
		}
	}
	return len(p), nil
}
