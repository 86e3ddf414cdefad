package store

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"sync"
	"sync/atomic"
	"unsafe"

	"golang.org/x/sys/unix"
)

const (
	usageMagic    = "MUSTERU\x01"
	usageSize     = 4096
	counterOffset = 64
)

// A usagePage is the file "usage", which all processes of a store map: the counter of allocated bytes, and Activity.
// After close, or while the file cannot be accessed, it reads as zero and ignores changes.
type usagePage struct {
	mu sync.RWMutex
	f  *os.File
	m  []byte
}

// mapUsage maps the store's current usage file, and creates it if there is none.
func (s *Store) mapUsage() error {
	path := s.path("usage")
	f, err := os.OpenFile(path, os.O_RDWR|unix.O_NOFOLLOW, 0)
	if errors.Is(err, fs.ErrNotExist) {
		if err := s.createUsage(path); err != nil && !errors.Is(err, fs.ErrExist) {
			return err
		}
		f, err = os.OpenFile(path, os.O_RDWR|unix.O_NOFOLLOW, 0)
	}
	if err != nil {
		return err
	}
	if err := s.usage.use(f); err != nil {
		f.Close()
		return err
	}
	return nil
}

func (s *Store) createUsage(path string) error {
	t, err := s.newTemp()
	if err != nil {
		return err
	}
	defer t.discard()
	if _, err := t.f.WriteAt(emptyUsage(), 0); err != nil {
		return err
	}
	return t.link(path)
}

func emptyUsage() []byte {
	b := make([]byte, usageSize)
	copy(b, usageMagic)
	return b
}

// restoreUsage resets a damaged usage file in place, so that the processes that have it mapped go on sharing it.
func restoreUsage(f *os.File) error {
	b := make([]byte, usageSize)
	if _, err := f.ReadAt(b, 0); err == nil && string(b[:len(usageMagic)]) == usageMagic {
		return nil
	}
	_, err := f.WriteAt(emptyUsage(), 0)
	return err
}

// use maps f in place of the current file.
func (u *usagePage) use(f *os.File) error {
	if err := restoreUsage(f); err != nil {
		return err
	}
	m, err := unix.Mmap(int(f.Fd()), 0, usageSize, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	if err != nil {
		return fmt.Errorf("%s: mmap: %w", f.Name(), err)
	}
	u.replace(f, m)
	return nil
}

func (u *usagePage) close() { u.replace(nil, nil) }

func (u *usagePage) replace(f *os.File, m []byte) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.m != nil {
		_ = unix.Munmap(u.m)
		_ = u.f.Close()
	}
	u.f, u.m = f, m
}

// current reports whether the mapped file has been neither deleted nor replaced.
func (u *usagePage) current() bool {
	u.mu.RLock()
	defer u.mu.RUnlock()
	return u.f != nil && stillAtPath(u.f)
}

// access calls f with the mapping. A truncated file or a failing disk raises a fault, which must not kill the process.
func (u *usagePage) access(f func(page []byte)) {
	u.mu.RLock()
	defer u.mu.RUnlock()
	if u.m != nil && catchFault(func() { f(u.m) }) != nil && restoreUsage(u.f) == nil {
		_ = catchFault(func() { f(u.m) })
	}
}

func counterAt(page []byte) *atomic.Int64 {
	return (*atomic.Int64)(unsafe.Pointer(&page[counterOffset]))
}

// Add changes the counter of allocated bytes, and returns the new value.
func (u *usagePage) Add(n int64) (total int64) {
	u.access(func(page []byte) { total = counterAt(page).Add(n) })
	return total
}

// Load returns the counter of allocated bytes.
func (u *usagePage) Load() (total int64) {
	u.access(func(page []byte) { total = counterAt(page).Load() })
	return total
}
