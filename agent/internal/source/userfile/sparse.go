package userfile

import (
	"os"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/hostpath"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	// minHole is the size from which a hole is worth the room in a listing.
	minHole = 1 << 20
	// MaxHoles bounds the holes of one file. Further ones count as data.
	MaxHoles = 4096
)

// mayBeArchived reports whether a large file may be a stub whose data is on tape or in a bucket. Searching a stub for holes would
// recall the data and block until it arrives. Lustre reports one allocated block for a stub; other file systems report none.
func mayBeArchived(f *os.File, e Entry) bool {
	if e.allocated > 512 || e.Size < minHole {
		return false
	}
	var st unix.Statfs_t
	_ = control(f, func(fd int) { _ = unix.Fstatfs(fd, &st) })
	return !hostpath.KindOfStatfs(st).IsLocal()
}

// holesOf returns the large holes of a regular file, in order.
func holesOf(f *os.File, e Entry) (holes []ztoc.Range) {
	if e.Size-e.allocated < minHole {
		return nil
	}
	_ = control(f, func(fd int) {
		for at := int64(0); at < e.Size && len(holes) < MaxHoles; {
			start, err := unix.Seek(fd, at, unix.SEEK_HOLE)
			if err != nil || start < at || start >= e.Size {
				return
			}
			end, err := unix.Seek(fd, start, unix.SEEK_DATA)
			if err == unix.ENXIO { // no data follows
				end = e.Size
			} else if err != nil || end <= start {
				return
			}
			at = min(end, e.Size)
			if at-start >= minHole {
				holes = append(holes, ztoc.Range{Start: start, End: at})
			}
		}
	})
	return holes
}
