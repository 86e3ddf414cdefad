package userfile

import (
	"crypto/rand"
	"fmt"
	"os"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/hostpath"
)

// This file finds the writers that a file's attributes do not show: one that is halfway through an update under a lock, and
// one that writes through a mapping.

// ErrLocked is also ErrChanged, because the file may hold parts of two versions.
var ErrLocked = fmt.Errorf("%w: a program holds a write lock on it", ErrChanged)

// memoryPrefix begins the Mount.ID of a file in memory.
const memoryPrefix = "memory "

// InMemory reports whether a write through a mapping can leave all attributes of the file as they are, as on tmpfs. The ID is
// then new each time that the file or its directory is opened, so cached data is reused only after a comparison.
func (m Mount) InMemory() bool { return strings.HasPrefix(m.ID, memoryPrefix) }

// A volume is what those checks need to know about a file system.
type volume struct {
	magic    uint32
	memoryID string // the Mount.ID of its files, if they are in memory
}

// volumeOf describes the file system of f, which is on a device.
func (w *workers) volumeOf(f *os.File, device uint64) volume {
	if known, ok := w.volumes.Load(device); ok {
		return known.(volume)
	}
	st := statfs(f)
	v, kind := volume{magic: uint32(st.Type)}, hostpath.KindOfStatfs(st)
	if v.magic == unix.OVERLAYFS_SUPER_MAGIC {
		upper, _ := hostpath.FileSystemOf(f.Name()) // without /proc, it counts as a disk
		kind = upper.Kind
	}
	if kind == hostpath.Memory || v.magic == unix.HUGETLBFS_MAGIC {
		v.memoryID = memoryPrefix + rand.Text()
	}
	first, _ := w.volumes.LoadOrStore(device, v)
	return first.(volume)
}

// exposeMappedWrites makes the next write through a shared mapping update the file's times, which only a write to a clean
// page does. Call it after stat.
func (v volume) exposeMappedWrites(f *os.File) {
	_ = control(f, func(fd int) {
		if v.magic == unix.OVERLAYFS_SUPER_MAGIC { // sync_file_range does not reach the upper layer's pages
			_ = unix.Fdatasync(fd)
			return
		}
		_ = unix.SyncFileRange(fd, 0, 0, unix.SYNC_FILE_RANGE_WAIT_BEFORE|unix.SYNC_FILE_RANGE_WRITE)
	})
}

// isLocked reports whether a program holds a write lock on any part of f, by fcntl or flock. Call it after stat: a writer that
// unlocks in between has either finished before that, or changed the attributes. Where locking fails, no writer can lock either.
func (v volume) isLocked(f *os.File) (locked bool) {
	_ = control(f, func(fd int) {
		conflict := unix.Flock_t{Type: unix.F_RDLCK}
		locked = unix.FcntlFlock(uintptr(fd), unix.F_OFD_GETLK, &conflict) == nil && conflict.Type != unix.F_UNLCK
		if locked || v.magic == unix.NFS_SUPER_MAGIC { // NFS implements flock by fcntl's locks
			return
		}
		err := unix.Flock(fd, unix.LOCK_SH|unix.LOCK_NB) // flock has no way to ask
		if err == nil {
			_ = unix.Flock(fd, unix.LOCK_UN)
		}
		locked = err == unix.EWOULDBLOCK
	})
	return locked
}
