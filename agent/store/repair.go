package store

import (
	"errors"
	"fmt"
	"io/fs"
	"os"

	"golang.org/x/sys/unix"
)

// probeSize is how much free space Health requires, in bytes.
const probeSize = 1 << 20

// Repair recreates the store's directories and control files where they were deleted or damaged since Open. A process
// that keeps a store open for long calls it before new work. It takes a few system calls if nothing is wrong.
func (s *Store) Repair() error {
	s.writing.Start() // it is the first call of a job that a stalled disk blocks
	defer s.writing.Stop()
	s.layoutMu.Lock()
	defer s.layoutMu.Unlock()
	if s.host == nil {
		return ErrClosed
	}
	s.diskFull.until.Store(0) // there may be room again
	s.quotaFull.until.Store(0)
	err := makeDir(s.dir)
	if err == nil {
		err = s.makeLayout()
	}
	if err == nil && !(s.usage.current() && s.lock.current() && stillAtPath(s.host)) {
		s.log.Warn("muster: recreating the deleted cache", "dir", s.dir)
		err = s.attach()
		s.distrustCount()
		s.reconcile()
	}
	if err != nil {
		return fmt.Errorf("cache %s: %w", s.dir, s.spaceError(err))
	}
	if s.followsDisk { // the disk may have been cleaned since Open
		s.quota.Store(max(s.Quota(), DefaultQuota(s.dir, s.fs, s.used().Load())))
	}
	return nil
}

// Health repairs the store and returns nil if it can take new data, or ErrNoSpace if its disk is full. A quota that
// running jobs have used up is not a fault.
func (s *Store) Health() error {
	if err := s.Repair(); err != nil {
		return err
	}
	err := s.retryIfFull(s.probeSpace)
	switch {
	case isFull(err):
		return fmt.Errorf("%w: %s: %w", ErrNoSpace, s.dir, errors.Unwrap(err))
	case err != nil:
		return fmt.Errorf("cache %s: %w", s.dir, err)
	}
	return s.CheckCapacity()
}

// CheckCapacity fails if other files leave the store so little of its disk that hardly any image fits, even after eviction.
func (s *Store) CheckCapacity() error {
	var disk unix.Statfs_t
	_ = unix.Statfs(s.dir, &disk) // without a size, any capacity will do
	capacity := s.used().Load() + s.Held() + int64(disk.Bavail)*disk.Bsize
	if capacity < min(fullDiskRoom, int64(disk.Blocks)*disk.Bsize/20) {
		return fmt.Errorf("%w: %s: other files leave only %.1f MB of its disk", ErrNoSpace, s.dir, float64(capacity)/1e6)
	}
	return nil
}

func (s *Store) probeSpace() error {
	t, err := s.newTemp()
	if err != nil {
		return err
	}
	defer t.discard()
	return os.NewSyscallError("fallocate", allocate(t.f, 0, probeSize))
}

// makeLayout checks the format, and creates the directories that are missing.
func (s *Store) makeLayout() error {
	if err := s.checkFormat(); err != nil {
		return err
	}
	for _, d := range []string{blobsDir, filesDir, imagesDir, pinsDir, tmpDir} {
		if err := os.Mkdir(s.path(d), 0o700); err != nil && !errors.Is(err, fs.ErrExist) {
			return err
		}
	}
	return nil
}

// attach opens the files that the store's processes share, in place of those that were open.
func (s *Store) attach() error {
	if err := s.lock.open(s.path("lock")); err != nil {
		return err
	}
	if err := s.claim(); err != nil {
		return err
	}
	err := s.mapUsage()
	s.sweepTemp()
	if isFull(err) { // there may be room now
		return s.mapUsage()
	}
	return err
}

// Used returns the allocated bytes. It scans the store only after a crash or a change by another program.
func (s *Store) Used() int64 {
	s.reconcile()
	return s.used().Load()
}

// reconcile corrects the inventory, the usage counter and the marks of locked files, if there is a reason to doubt them.
func (s *Store) reconcile() {
	s.inventory.refresh()
	var counted bool
	s.inventory.shared(func(p *sharedInventory) { counted = p.counted.Load() })
	if counted && s.used().Load() > 0 {
		return
	}
	if locked := s.lock.try(); !locked { // another process is probably counting
		return
	}
	defer s.lock.unlock()
	s.inventory.shared(func(p *sharedInventory) { p.counted.Store(true) })
	_ = os.Mkdir(s.path(lockedDir), 0o700)
	for _, it := range s.recount().items {
		if it.isLocked() { // earlier releases set no marks
			s.markLocked(it)
		}
	}
}

// distrustCount makes the next reconcile scan the store.
func (s *Store) distrustCount() {
	s.inventory.shared(func(p *sharedInventory) { p.counted.Store(false) })
}

// stillAtPath reports whether f is still the file at the path by which it was opened.
func stillAtPath(f *os.File) bool {
	var open, named unix.Stat_t
	return unix.Fstat(int(f.Fd()), &open) == nil && unix.Lstat(f.Name(), &named) == nil &&
		open.Dev == named.Dev && open.Ino == named.Ino
}

// restore makes a truncated or overwritten blob file valid and empty. It works in place, because other processes may
// have the file mapped. An intact file is left alone.
func (f *file) restore() error {
	off, n := f.tailOffset(), mapLen(f.ref)
	hdr := make([]byte, mapHeader)
	_, err := f.tail.ReadAt(hdr, off)
	dataOK := !f.plain() || hasSize(f.f, f.ref.Size)
	if err == nil && dataOK && hasSize(f.tail, off+n) && headerOK(hdr, f.ref) {
		return nil
	}
	f.s.log.Warn("muster: emptying a damaged blob in the cache", "path", f.f.Name())
	if err := f.tail.Truncate(off + n); err != nil {
		return f.s.spaceError(err)
	}
	if err := allocate(f.tail, off, n); err != nil {
		return f.s.spaceError(err)
	}
	if err := catchFault(func() { f.table.drop(0, blocks(f.ref.Size)) }); err != nil {
		return err
	}
	if !dataOK {
		if err := f.f.Truncate(f.ref.Size); err != nil {
			return f.s.spaceError(err)
		}
	}
	_, err = f.tail.WriteAt(header(f.ref), off)
	return f.s.spaceError(err)
}

func hasSize(f *os.File, size int64) bool {
	st, err := f.Stat()
	return err == nil && st.Size() == size
}

// access runs do, which uses the file's mapping. If that faults, the file is restored and do runs again.
func (f *file) access(do func()) error {
	if err := catchFault(do); err == nil || f.restore() != nil {
		return err
	}
	return catchFault(do)
}
