package store

import (
	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/hostpath"
)

// FS describes the detected properties of a file system.
type FS struct {
	Type    string // as the kernel calls it in mountinfo, such as "ext4"
	Memory  bool   // its files take memory: tmpfs, ramfs
	Network bool   // other nodes may share it: network, cluster, FUSE and unknown file systems
	Holes   bool   // a sparse file takes only what was written
	Punch   bool   // holes can be punched into files in use
}

// probeType describes the file system that dir is on. It treats an unknown type as a network file system to be safe: if two nodes shared
// a store by mistake, they would read corrupt data and refetch it forever.
func probeType(dir string) (FS, error) {
	f, err := hostpath.FileSystemOf(dir)
	if err != nil {
		return FS{}, err
	}
	return FS{Type: f.Type, Memory: f.Kind == hostpath.Memory, Network: !f.Kind.IsLocal()}, nil
}

// probeHoles tests whether sparse files and hole punching work.
func (s *Store) probeHoles() (holes, punch bool) {
	t, err := s.newTemp()
	if err != nil {
		return true, true // the store is not writable, which later writes will report
	}
	defer t.discard()
	const size = 1 << 20
	fd := int(t.f.Fd())
	var st unix.Stat_t
	if t.f.Truncate(size) != nil || unix.Fstat(fd, &st) != nil {
		return true, true
	}
	holes = st.Blocks*512 < size
	if _, err := t.f.WriteAt(make([]byte, 64<<10), 0); err != nil {
		return holes, true
	}
	// Report hole punching as usable only if file locks work too, because eviction needs them to tell which blobs are reserved.
	return holes, punchHole(fd, 0, 64<<10) == nil && tryFlock(t.f, unix.LOCK_EX) == nil
}

// punchHole deallocates [off, off+n), which then reads as zeros.
func punchHole(fd int, off, n int64) error {
	for {
		err := unix.Fallocate(fd, unix.FALLOC_FL_PUNCH_HOLE|unix.FALLOC_FL_KEEP_SIZE, off, n)
		if err != unix.EINTR {
			return err
		}
	}
}

// DefaultQuota returns the default quota for a store in dir, in bytes. It is half of the available space, including
// what the store already uses. On an in-memory file system it is a quarter of that space, and at most an eighth of the
// node's memory.
func DefaultQuota(dir string, f FS, used int64) int64 {
	const least = 64 << 20
	var st unix.Statfs_t
	if unix.Statfs(dir, &st) != nil {
		return least
	}
	room := int64(st.Bavail)*st.Bsize + used
	if !f.Memory {
		return max(least, room/2)
	}
	var si unix.Sysinfo_t
	if unix.Sysinfo(&si) == nil {
		room = min(room, int64(si.Totalram)*int64(si.Unit)/2)
	}
	return max(least, room/4)
}
