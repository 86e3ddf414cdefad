package store

import (
	"errors"
	"fmt"
	"os"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/ztoc"
)

// reservedOffset is the byte of a blob's file on which a Reservation holds a shared lock. It lies beyond all claims.
const reservedOffset = 2 * MaxBlob

// A Reservation keeps blobs from being evicted by any process, and counts their full size against the quota, which
// therefore never refuses a write to them. It consists of file locks, so it ends with its process.
type Reservation struct{ files []*os.File }

// A FullError is returned by Reserve if the blobs do not fit. It wraps ErrNoSpace. Sizes are in bytes.
type FullError struct {
	Dir   string
	Need  int64 // for the blobs that were not reserved yet
	Taken int64 // by reservations, pins and files in use
	Quota int64
}

func (e *FullError) Unwrap() error { return ErrNoSpace }

func (e *FullError) Error() string {
	return fmt.Sprintf("%v %s: the image needs %.1f MB, and running jobs, stages and pinned images use %.1f of %.1f MB",
		ErrNoSpace, e.Dir, float64(e.Need)/1e6, float64(e.Taken)/1e6, float64(e.Quota)/1e6)
}

// Reserve reserves blobs if they fit into the quota beside everything else that cannot be evicted. Blobs that are
// already reserved always fit.
func (s *Store) Reserve(refs []ztoc.BlobRef) (_ *Reservation, err error) {
	s.ranJob.Store(true)
	s.reserving.Lock()
	defer s.reserving.Unlock()
	if err := s.refuseEarly(refs); err != nil {
		return nil, err
	}
	r, added := new(Reservation), map[ztoc.BlobRef]bool{}
	defer func() {
		if err != nil {
			r.Release()
		}
	}()
	for _, ref := range refs {
		if added[ref] {
			continue
		}
		f, err := s.openReserved(ref)
		if err != nil {
			return nil, err
		}
		r.files = append(r.files, f)
		if !isReserved(f) {
			added[ref] = true
		}
	}
	// The locks come first, so that two processes cannot both count on the same room.
	if err := s.checkFit(added); err != nil {
		return nil, err
	}
	return r, nil
}

// refuseEarly checks a nearly full store before Reserve takes its locks. For a moment, the locks of a reservation that is then refused
// would keep its blobs from being evicted for a job that was admitted.
func (s *Store) refuseEarly(refs []ztoc.BlobRef) error {
	room := s.Quota() - s.used().Load()
	for _, ref := range refs {
		if err := checkRef(ref); err != nil {
			return err
		}
		room -= fullSize(ref)
	}
	if room >= 0 {
		return nil
	}
	added := map[ztoc.BlobRef]bool{}
	for _, ref := range refs {
		if !s.hasReservation(ref) {
			added[ref] = true
		}
	}
	return s.checkFit(added)
}

// checkFit returns a FullError unless some blobs fit beside everything else that cannot be evicted.
func (s *Store) checkFit(added map[ztoc.BlobRef]bool) error {
	var need int64
	for ref := range added {
		need += s.neededFor(ref)
	}
	if need == 0 {
		return nil
	}
	if room := s.capacity(); s.sharesDisk && room < s.Quota() && need > room { // the default quota has a minimum, which a full disk may lack
		return &FullError{Dir: s.dir, Need: need, Quota: room}
	}
	locked := s.lockedSpace(added)
	if s.used().Load()+sum(locked)+need <= s.Quota() { // they fit even if everything is pinned
		return nil
	}
	for ref := range added { // a pinned one must not count twice
		if it, exists := s.blobItem(ref); exists {
			locked[it.path] = 0
		}
	}
	taken, err := s.withPinned(locked)
	if err == nil && taken+need > s.Quota() {
		return &FullError{Dir: s.dir, Need: need, Taken: taken, Quota: s.Quota()}
	}
	return err
}

// neededFor returns the space that a new reservation adds. The data of an unlinked blob has already been taken from the default quota.
func (s *Store) neededFor(ref ztoc.BlobRef) int64 {
	if !s.sharesDisk {
		return fullSize(ref)
	}
	if _, isLinked := s.blobItem(ref); isLinked {
		return fullSize(ref)
	}
	it, _ := s.unlinkedItem(ref)
	return max(0, fullSize(ref)-it.alloc)
}

// Release ends the reservation. It may be called again, or on nil.
func (r *Reservation) Release() {
	if r == nil {
		return
	}
	for _, f := range r.files {
		_ = f.Close()
	}
}

// openReserved opens a blob's file with the locks of a reservation.
func (s *Store) openReserved(ref ztoc.BlobRef) (*os.File, error) {
	if err := checkRef(ref); err != nil {
		return nil, err
	}
	blob, err := s.openFile(blobName(ref), ref, true)
	if err != nil {
		return nil, fmt.Errorf("cache %s: blob %s: %w", s.dir, ref.Digest, err)
	}
	lock := unix.Flock_t{Type: unix.F_RDLCK, Start: reservedOffset, Len: 1}
	// Release the flock, which would block MakePlain. If byte-range locks are unsupported, keep it, so that the blob is
	// at least evicted last.
	if unix.FcntlFlock(blob.f.Fd(), unix.F_OFD_SETLK, &lock) == nil {
		_ = tryFlock(blob.f, unix.LOCK_UN)
	}
	s.markLocked(item{ref: ref})
	_, _ = unix.Munmap(blob.m), blob.closeTail()
	return blob.f, nil
}

// hasReservation reports whether any process has reserved a blob.
func (s *Store) hasReservation(ref ztoc.BlobRef) bool {
	if it, exists := s.blobItem(ref); exists {
		return it.test(isReserved)
	}
	f := s.openUnlinked(ref)
	defer f.Close()
	return f != nil && isReserved(f)
}

// isReserved reports whether a blob is reserved through another descriptor than f.
func isReserved(f *os.File) bool {
	lock := unix.Flock_t{Type: unix.F_WRLCK, Start: reservedOffset, Len: 1}
	return unix.FcntlFlock(f.Fd(), unix.F_OFD_GETLK, &lock) == nil && lock.Type != unix.F_UNLCK
}

func (b *Blob) reserved() bool {
	if !b.acquireMapping() {
		return false
	}
	defer b.releaseMapping()
	return isReserved(b.file.f)
}

// fullSize is the space that a complete blob takes.
func fullSize(ref ztoc.BlobRef) int64 { return blocks(ref.Size)*BlockSize + mapLen(ref) }

// Room returns how much more could be stored, comfortably within the quota and the disk, if everything possible were
// evicted. It is negative when running jobs and pins fill the cache, or other files fill the disk.
func (s *Store) Room() int64 {
	taken, _ := s.withPinned(s.lockedSpace(nil)) // after an error eviction fails too, which writes will report
	return withMargin(s.capacity()) - taken
}

// CheckDisk returns ErrNoSpace if the download of some reserved blobs would fill the disk and then fail, even after eviction.
// The blobs in coming are being downloaded already, and get their space first.
func (s *Store) CheckDisk(reserved []ztoc.BlobRef, coming ...ztoc.BlobRef) error {
	counted := map[ztoc.BlobRef]bool{}
	missingOf := func(blobs []ztoc.BlobRef) (bytes int64) {
		for _, ref := range blobs {
			if !counted[ref] {
				counted[ref], bytes = true, bytes+ref.Size-s.Present(ref)
			}
		}
		return bytes
	}
	promised := missingOf(coming)
	missing := missingOf(reserved)
	if size, free := s.diskSpace(); size == 0 || missing == 0 || promised+missing <= free {
		return nil
	}
	s.reconcile()
	allocated := map[string]int64{} // and not what is reserved, because other jobs may never download it
	for _, it := range s.lockedItems() {
		allocated[it.path] = it.alloc
	}
	kept, _ := s.withPinned(allocated) // after an error eviction fails too, which writes will report
	evictable := max(0, s.Used()-kept)
	_, free := s.diskSpace()
	room := max(0, free+evictable-promised)
	if missing <= room {
		return nil
	}
	return fmt.Errorf("%w %s: the image needs %.1f MB, and its disk has room for %.1f MB", ErrNoSpace, s.dir, float64(missing)/1e6, float64(room)/1e6)
}

// lockedSpace returns the space of each mapped file and reserved blob, by path. That of the blobs in except is zero.
func (s *Store) lockedSpace(except map[ztoc.BlobRef]bool) map[string]int64 {
	s.reconcile()
	space := map[string]int64{}
	for _, it := range s.lockedItems() {
		switch {
		case it.kind != "":
			space[it.path] = it.alloc
		case except[it.ref], it.unlinked && !it.reserved:
			space[it.path] = 0
		case it.unlinked: // the default quota already follows the space that it has taken
			space[it.path] = max(0, fullSize(it.ref)-it.alloc)
		default:
			space[it.path] = fullSize(it.ref)
		}
	}
	return space
}

// withPinned returns the space that cannot be evicted, given the result of lockedSpace.
func (s *Store) withPinned(locked map[string]int64) (int64, error) {
	keep, err := s.pinned()
	if err != nil {
		return 0, err
	}
	for donor := range keep.parts {
		keep.blobs[donor] = true
	}
	total := sum(locked)
	for _, it := range s.itemsOf(keep) {
		if _, isLocked := locked[it.path]; !isLocked {
			total += it.alloc
		}
	}
	return total, nil
}

func sum(space map[string]int64) (total int64) {
	for _, n := range space {
		total += n
	}
	return total
}

// isInUse reports whether a descriptor other than f may hold a lock on the file. If none does, isInUse locks f until f is closed.
func isInUse(f *os.File) bool {
	err := tryFlock(f, unix.LOCK_EX)
	return errors.Is(err, errBusy) || errors.Is(err, errNoLocks)
}

// test opens the item's file and returns is(file), or false if it cannot be opened.
func (it item) test(is func(*os.File) bool) bool {
	f, err := os.OpenFile(it.path, os.O_RDONLY|unix.O_NOFOLLOW, 0)
	if err != nil {
		return false
	}
	defer f.Close()
	return is(f)
}
