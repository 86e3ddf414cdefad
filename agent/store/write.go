package store

import (
	"fmt"
	"io/fs"
	"os"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/internal/stagecap"
	"github.com/muster-hpc/muster/ztoc"
)

// Linux locks the inode during a buffered write, which limits a file to the speed of one core. On a large node, a write that
// would have to wait goes through a mapping instead, which takes more CPU time but no such lock.
const mappingCores = 16

// mapsWrites reports whether contended writes should go through a mapping. The file system must keep mapped pages in
// the ordinary page cache, and reserve their blocks at the fault.
func mapsWrites(f FS, cores int) bool {
	return cores >= mappingCores && (f.Type == "ext4" || f.Type == "xfs" || f.Type == "tmpfs")
}

// write stores whole blocks, unless the file is sealed. On a full disk it evicts, once, and tries again.
func (f *file) write(p []byte, off int64) error {
	if f.sealed() {
		return f.compare(p, off)
	}
	if err := f.checkOptional(); err != nil {
		return err
	}
	room := int64(len(p))
	return f.s.retryIfFull(func() error {
		f.held.Load().makeRoom(room)
		room = fullDiskRoom // for the retry, since another program has taken what was freed
		if f.wouldTakeLastSpace() {
			return &fs.PathError{Op: "write", Path: f.f.Name(), Err: unix.ENOSPC}
		}
		return f.writeOnce(p, off)
	})
}

// Writing returns the time in which this process has been opening or writing at least one blob, in PutBytes, or in Repair.
func (s *Store) Writing() time.Duration { return s.writing.Elapsed() }

// WritingBetween returns the part of Writing that lies in a recent period.
func (s *Store) WritingBetween(from, until time.Time) time.Duration {
	return s.writing.Between(from, until)
}

// SetOptional says whether the readers of some open blobs can do without caching them. They then leave the last space of a disk that is
// not the store's own, as all blobs in a user's store do.
func (s *Store) SetOptional(blobs []ztoc.BlobRef, isOptional bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, ref := range blobs {
		if f := s.open[blobName(ref)]; f != nil {
			f.isOptional.Store(isOptional)
		}
	}
}

// checkOptional returns ErrNoSpace if an optional blob must stop growing. Unlike a full disk, that does not hold up other writes.
func (f *file) checkOptional() error {
	s := f.s
	isOptional := s.onlyCaches || f.isOptional.Load()
	if !isOptional || !f.isAtLastSpace() || !slices.ContainsFunc(s.sharedDirs, s.isOnDiskOf) {
		return nil
	}
	const why = "the disk is nearly full"
	if s.lastSpace.active() { // a refusal must not prolong the backoff, or a busy reader would never evict again
		s.countFull()
		return fmt.Errorf("%w: %s: %s", ErrNoSpace, s.dir, why)
	}
	s.EvictUnused(lastSpaceTaken(f.f) + fullDiskRoom)
	if !f.isAtLastSpace() {
		return nil
	}
	return s.degrade(&s.lastSpace, why)
}

func (f *file) isAtLastSpace() bool {
	return f.ref.Size >= minWindow && isOnLastSpace(f.f) && allocated(f.f) < f.ref.Size
}

// wouldTakeLastSpace reports whether a large blob in a user's store must stop growing, so that other programs and small images still
// find room on the disk.
func (f *file) wouldTakeLastSpace() bool {
	return f.s.sharesDisk && f.isAtLastSpace()
}

// isOnLastSpace reports whether a file's disk is nearly full.
func isOnLastSpace(f *os.File) bool { return lastSpaceTaken(f) > 0 }

// lastSpaceTaken returns how many bytes a file's disk lacks of the space that is left to other programs.
func lastSpaceTaken(f *os.File) int64 {
	var disk unix.Statfs_t
	if unix.Fstatfs(int(f.Fd()), &disk) != nil {
		return 0
	}
	return max(0, min(int64(disk.Blocks)*disk.Bsize/32, 256<<20)-int64(disk.Bavail)*disk.Bsize)
}

func (f *file) writeOnce(p []byte, off int64) error {
	if !f.writing.TryLock() {
		if f.s.mapsWrites && writeMapped(f.f, p, off) == nil {
			return nil
		}
		f.writing.Lock()
	}
	defer f.writing.Unlock()
	stagecap.Work(len(p))
	_, err := f.f.WriteAt(p, off)
	return err
}

// writeMapped writes p through a temporary mapping, and cannot extend f. A full disk causes an error, not a crash.
func writeMapped(f *os.File, p []byte, off int64) error {
	skip := off % int64(os.Getpagesize())
	m, err := unix.Mmap(int(f.Fd()), off-skip, int(skip)+len(p), unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	if err != nil {
		return err
	}
	defer unix.Munmap(m) // cannot fail on a valid mapping
	stagecap.Work(len(p))
	_ = unix.Madvise(m, unix.MADV_POPULATE_WRITE) // since Linux 5.14; saves a fault for each page
	return catchFault(func() { copy(m[skip:], p) })
}
