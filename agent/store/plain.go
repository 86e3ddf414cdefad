package store

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/fnv"
	"io/fs"
	"os"
	"path/filepath"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/ztoc"
)

// A plain blob has its header, presence table and checksums in a second file, so the first is exactly its content. Once
// it is verified, it is sealed until the node reboots, and programs may read it directly. The store never changes a
// sealed file: it is evicted whole, and replaced if it turns out to be corrupt.
//
// Both files are under filesDir, where earlier releases count and evict them.
const (
	plainDir    = filesDir + "/plain"
	presenceDir = filesDir + "/presence"

	bootOffset    = 16 // in the header: the boot in which the blob was sealed
	modTimeOffset = 24 // the modification time that sealing sets
	changeOffset  = 32 // the change time after that
)

// errReplaced means that a sealed file differs from the bytes that were to be written to it.
var errReplaced = errors.New("the sealed file differs")

// MakePlain turns a blob into a plain one, whose sealed file has the given modification time. It does nothing while
// another process has the blob open.
func (s *Store) MakePlain(ref ztoc.BlobRef, executable bool, modTime time.Time) error {
	b, err := s.Blob(ref)
	if err != nil {
		return err
	}
	defer b.Close()
	if b.isPlain() {
		return nil
	}
	mode := fs.FileMode(0o644) // the store's directory keeps others out
	if executable {
		mode = 0o755
	}
	f := b.file
	f.mu.Lock()
	defer f.mu.Unlock()
	if err := s.lock.lock(); err != nil {
		return err
	}
	defer s.lock.unlock()
	if f.m == nil || f.plain() || !stillAtPath(f.f) {
		return nil
	}
	// Another process would have the end of the file mapped. A failed upgrade releases the shared lock too.
	defer func() { _ = waitFlock(f.f, unix.LOCK_SH) }() // without it, the blob may be evicted like an unused one
	if tryFlock(f.f, unix.LOCK_EX) != nil {
		return nil
	}
	return s.spaceError(s.inventory.change(f.f.Name(), "", func() error { return f.moveTable(mode, modTime) }))
}

func (b *Blob) isPlain() bool {
	if !b.acquireMapping() {
		return false
	}
	defer b.releaseMapping()
	return b.file.plain()
}

func (f *file) plain() bool { return f.tail != f.f }

// moveTable copies the header, presence table and checksums into a separate file, and truncates the data file. The
// caller holds f.mu and the exclusive flock. After a crash in between, restore finds the wrong size.
func (f *file) moveTable(mode fs.FileMode, modTime time.Time) error {
	s := f.s
	for _, dir := range []string{plainDir, presenceDir} {
		if err := os.Mkdir(s.path(dir), 0o700); err != nil && !errors.Is(err, fs.ErrExist) {
			return err
		}
	}
	t, err := s.newTemp()
	if err != nil {
		return err
	}
	defer t.discard()
	if _, err := t.f.Write(f.m); err != nil {
		return err
	}
	if _, err := t.f.WriteAt(binary.NativeEndian.AppendUint64(nil, uint64(modTime.UnixNano())), modTimeOffset); err != nil {
		return err
	}
	if err := t.rename(s.path(presenceDir, f.name)); err != nil {
		return err
	}
	tail, err := s.openTable(f.name)
	if err != nil {
		return err
	}
	m, err := mapTable(tail, 0, f.ref)
	if err != nil {
		tail.Close()
		return err
	}
	path := s.path(plainDir, f.name)
	data, err := renameOpen(f.f, path)
	if err != nil {
		return errors.Join(err, unix.Munmap(m), tail.Close())
	}
	old, oldMap := f.f, f.m
	f.use(data, tail, m)
	return errors.Join(unix.Munmap(oldMap), data.Truncate(f.ref.Size), data.Chmod(mode), old.Close())
}

// renameOpen renames an open file, and returns another descriptor that has the new name and shares its locks.
func renameOpen(f *os.File, path string) (*os.File, error) {
	fd, err := unix.FcntlInt(f.Fd(), unix.F_DUPFD_CLOEXEC, 0)
	if err != nil {
		return nil, err
	}
	renamed := os.NewFile(uintptr(fd), path)
	if err := os.Rename(f.Name(), path); err != nil {
		renamed.Close()
		return nil, err
	}
	return renamed, nil
}

// openTable opens the second file of a plain blob. If that was lost, restore fills the new one.
func (s *Store) openTable(name string) (*os.File, error) {
	_ = os.Mkdir(s.path(presenceDir), 0o700)
	return os.OpenFile(s.path(presenceDir, name), os.O_RDWR|os.O_CREATE|unix.O_NOFOLLOW, 0o600)
}

func (s *Store) isPlainPath(path string) bool { return filepath.Dir(path) == s.path(plainDir) }

func (s *Store) bootMark() uint64 {
	h := fnv.New64a()
	_, _ = h.Write([]byte(s.self.Boot))
	return h.Sum64()
}

// sealed reports whether the blob was verified in this boot, and nothing has written to it since.
func (f *file) sealed() (is bool) {
	if !f.plain() {
		return false
	}
	_ = catchFault(func() {
		var st unix.Stat_t
		if atomic.LoadUint64(f.field(bootOffset)) != f.s.bootMark() || unix.Fstat(int(f.f.Fd()), &st) != nil {
			return
		}
		removed := st.Nlink == 0 // unlinking changes ctime, but programs may still be reading the file
		is = st.Size == f.ref.Size && uint64(st.Mtim.Nano()) == atomic.LoadUint64(f.field(markOffset)) &&
			(removed || uint64(st.Ctim.Nano()) == atomic.LoadUint64(f.field(changeOffset)))
	})
	return is
}

// seal marks a blob as verified. It reads the modification time back, because the file system may have rounded it.
func (f *file) seal() {
	if f.sealed() {
		return // new timestamps would look like a write to the file's readers
	}
	_ = catchFault(func() {
		t := unix.NsecToTimespec(int64(atomic.LoadUint64(f.field(modTimeOffset))))
		var st unix.Stat_t
		if unix.UtimesNano(fmt.Sprint("/proc/self/fd/", f.f.Fd()), []unix.Timespec{t, t}) == nil && unix.Fstat(int(f.f.Fd()), &st) == nil {
			atomic.StoreUint64(f.field(markOffset), uint64(st.Mtim.Nano()))
			atomic.StoreUint64(f.field(changeOffset), uint64(st.Ctim.Nano()))
			atomic.StoreUint64(f.field(bootOffset), f.s.bootMark())
		}
	})
}

// compare replaces a write to a sealed file after a reader has dropped its blocks. It returns errReplaced if p differs
// from the file. The file is never overwritten, because either that reader or the source of p may be at fault.
func (f *file) compare(p []byte, off int64) error {
	has := make([]byte, len(p))
	if _, err := f.f.ReadAt(has, off); err != nil || !bytes.Equal(has, p) {
		return errReplaced
	}
	return nil
}

// replace switches from a sealed file to a new, empty one. Processes that have the old file open can still read it.
func (f *file) replace() error {
	s := f.s
	f.mu.RLock()
	old := f.f
	if f.m != nil && f.sealed() && s.unlinkOpen(old) {
		s.log.Warn("muster: replacing a damaged blob in the cache", "path", old.Name())
	}
	f.mu.RUnlock()
	fresh, err := s.openFile(f.name, f.ref, true)
	if err != nil {
		return err
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.m != nil && f.f == old {
		data, tail, m := fresh.f, fresh.tail, fresh.m
		fresh.use(f.f, f.tail, f.m)
		f.use(data, tail, m)
	}
	return fresh.unmap()
}

// OpenPlain opens the file of a sealed blob for reading. The error is ErrUnchecked for a complete plain blob that is not
// sealed, and ErrAbsent for any other. The file never changes, unless another program writes to the cache.
func (s *Store) OpenPlain(ref ztoc.BlobRef) (*os.File, error) {
	if _, err := os.Lstat(s.path(plainDir, blobName(ref))); err != nil {
		return nil, ErrAbsent
	}
	b, err := s.Blob(ref)
	if err != nil {
		return nil, err
	}
	defer b.Close()
	if !b.Complete() || !b.acquireMapping() {
		return nil, ErrAbsent
	}
	defer b.releaseMapping()
	f := b.file
	if !f.plain() {
		return nil, ErrAbsent
	}
	if !f.sealed() {
		return nil, ErrUnchecked
	}
	direct, err := os.OpenFile(f.f.Name(), os.O_RDONLY|unix.O_NOFOLLOW, 0)
	if err != nil {
		return nil, err
	}
	if !stillAtPath(f.f) {
		direct.Close()
		return nil, ErrAbsent
	}
	s.uses.add(direct)
	f.touch()
	return direct, nil
}

// joinTables merges the presence file of each plain blob into the blob's item. The presence file has the time of last use.
func joinTables(items, tables []item) []item {
	byRef := map[ztoc.BlobRef]int{}
	for i, it := range items {
		if it.plain {
			byRef[it.ref] = i
		}
	}
	for _, t := range tables {
		ref, _ := parseBlobName(t.key)
		if i, ok := byRef[ref]; ok {
			items[i].alloc, items[i].used = items[i].alloc+t.alloc, t.used
		} else {
			items = append(items, t)
		}
	}
	return items
}
