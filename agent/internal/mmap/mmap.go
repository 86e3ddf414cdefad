// Package mmap maps files of the cache. A mapped file costs page cache, which the kernel can reclaim, and no private
// memory.
package mmap

import (
	"os"
	"sync"

	"golang.org/x/sys/unix"
)

// A Set holds read-only mappings that are released together. The zero Set is empty.
type Set struct {
	mu     sync.Mutex
	mapped [][]byte
}

// Add maps all of f, which may be closed afterwards. The file must not shrink: files of the cache are replaced, never
// rewritten.
func (s *Set) Add(f *os.File) ([]byte, error) {
	st, err := f.Stat()
	if err != nil {
		return nil, err
	}
	if st.Size() == 0 {
		return nil, nil
	}
	b, err := unix.Mmap(int(f.Fd()), 0, int(st.Size()), unix.PROT_READ, unix.MAP_SHARED)
	if err != nil {
		return nil, os.NewSyscallError("mmap "+f.Name(), err)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.mapped = append(s.mapped, b)
	return b, nil
}

// Close releases the mappings.
func (s *Set) Close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, b := range s.mapped {
		_ = unix.Munmap(b) // cannot fail for what Add returned
	}
	s.mapped = nil
}
