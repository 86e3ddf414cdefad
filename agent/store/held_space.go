package store

import (
	"os"
	"slices"
	"sync"
	"sync/atomic"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/ztoc"
)

// heldStep is how much held space is returned at once.
const heldStep = 2 << 20

// heldSpace keeps other programs from taking the space of a blob's download. It is a file without a name, which shrinks ahead of the
// blob's writes, and which the kernel frees after a crash. The store counts it as free.
type heldSpace struct {
	total *atomic.Int64 // of the store

	mu       sync.Mutex
	f        *os.File
	size     int64
	returned int64 // and not yet written
	users    int   // calls of HoldSpace that have not been released
}

// HoldSpace takes the space that some open blobs lack from a disk that others share, until they are written or release is called. It does
// nothing if they need little of the free space, or the file system cannot allocate in advance.
func (s *Store) HoldSpace(blobs []ztoc.BlobRef) (release func()) {
	var all []*heldSpace
	release = func() {
		for _, h := range all {
			h.leave()
		}
	}
	missing := map[*file]int64{}
	var sum int64
	for _, ref := range blobs {
		s.mu.Lock()
		f := s.open[blobName(ref)]
		s.mu.Unlock()
		if f == nil {
			continue
		}
		h := f.held.Load()
		isShared := h.join()
		if isShared {
			all = append(all, h)
			continue
		}
		missing[f] = ref.Size - s.Present(ref)
		sum += missing[f]
	}
	_, free := s.diskSpace()
	holdsExactly := s.fs.Type == "ext4" || s.fs.Type == "xfs" // ZFS allocates nothing, and Btrfs frees only whole extents
	isAtRisk := sum > free/8 && holdsExactly && slices.ContainsFunc(s.sharedDirs, s.isOnDiskOf)
	if !isAtRisk {
		return release
	}
	if short := sum + fullDiskRoom - (free - s.Held()); short > 0 { // the download would evict that anyway
		s.EvictUnused(short)
	}
	for f, size := range missing {
		if size < heldStep {
			continue
		}
		if h := s.hold(size); h != nil {
			f.held.Store(h)
			all = append(all, h)
		}
	}
	return release
}

// Held returns the bytes that HoldSpace has taken from the disk. They are not part of Used.
func (s *Store) Held() int64 { return s.held.Load() }

// hold returns nil unless size bytes are free.
func (s *Store) hold(size int64) *heldSpace {
	if _, free := s.diskSpace(); size+fullDiskRoom > free-s.held.Load() { // an attempt would fill the disk
		return nil
	}
	f, err := os.OpenFile(s.path(tmpDir), os.O_WRONLY|unix.O_TMPFILE, 0o600)
	if err != nil {
		return nil
	}
	s.held.Add(size) // first, or other jobs would make room for space that seems to be gone
	if err := unix.Fallocate(int(f.Fd()), 0, 0, size); err != nil {
		_ = f.Close()
		s.held.Add(-size)
		return nil
	}
	return &heldSpace{total: &s.held, f: f, size: size, users: 1}
}

// join adds a user, and reports false if no space is held any more. h may be nil.
func (h *heldSpace) join() bool {
	if h == nil {
		return false
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.size == 0 || h.users == 0 {
		return false
	}
	h.users++
	return true
}

// leave returns the space when its last user has left.
func (h *heldSpace) leave() {
	h.mu.Lock()
	h.users--
	wasLast := h.users == 0
	h.mu.Unlock()
	if wasLast {
		h.makeRoom(MaxBlob)
	}
}

// makeRoom frees space for a write of n bytes. h may be nil.
func (h *heldSpace) makeRoom(n int64) {
	if h == nil {
		return
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	h.returned -= n
	if h.returned >= 0 || h.size == 0 {
		return
	}
	step := min(h.size, heldStep-h.returned)
	if err := h.f.Truncate(h.size - step); err != nil {
		step = h.size
	}
	h.size, h.returned = h.size-step, h.returned+step
	h.total.Add(-step)
	if h.size == 0 {
		_ = h.f.Close()
	}
}
