package store

import (
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/moby/sys/mountinfo"
	"golang.org/x/sys/unix"
)

// FS describes the detected properties of a file system.
type FS struct {
	Type    string // as the kernel calls it in mountinfo, such as "ext4"
	Memory  bool   // its files take memory: tmpfs, ramfs
	Network bool   // other nodes may share it: network, cluster, FUSE and unknown file systems
	Holes   bool   // a sparse file takes only what was written
	Punch   bool   // holes can be punched into files in use
}

// localTypes lists the file systems that only one kernel accesses. All others are treated as network file systems,
// because two nodes that shared a store by mistake would read corrupt data and refetch it forever.
var localTypes = map[string]bool{
	"ext2": true, "ext3": true, "ext4": true, "xfs": true, "btrfs": true, "f2fs": true, "zfs": true, "jfs": true,
	"reiserfs": true, "nilfs2": true, "bcachefs": true, "overlay": true, "aufs": true, "tmpfs": true, "ramfs": true,
	"rootfs": true, "vfat": true, "exfat": true, "ntfs3": true, "hfsplus": true, "ecryptfs": true, "ufs": true,
}

// probeType finds the type of the file system that dir is on.
func probeType(dir string) (FS, error) {
	var st unix.Stat_t
	if err := unix.Stat(dir, &st); err != nil {
		return FS{}, fmt.Errorf("%s: %w", dir, err)
	}
	m, err := mountOf(dir, st.Dev)
	if err != nil {
		return FS{}, err
	}
	return FS{Type: m.FSType, Memory: inMemory(m), Network: !localTypes[m.FSType]}, nil
}

// inMemory reports whether a mount keeps its files in RAM. An overlay does if its upper directory does, as on many
// diskless nodes.
func inMemory(m *mountinfo.Info) bool {
	return m.FSType == "tmpfs" || m.FSType == "ramfs" || m.FSType == "overlay" && overTmpfs(m.Mountpoint)
}

// overTmpfs reports whether an overlay has exactly the capacity of a tmpfs. An overlay has the capacity of its upper
// directory. That directory's path cannot be used: it may be relative, or from before the root was switched.
func overTmpfs(overlay string) bool {
	var own unix.Statfs_t
	if unix.Statfs(overlay, &own) != nil {
		return false
	}
	mounts, _ := mountinfo.GetMounts(mountinfo.FSTypeFilter("tmpfs"))
	return slices.ContainsFunc(mounts, func(m *mountinfo.Info) bool {
		var st unix.Statfs_t
		return unix.Statfs(m.Mountpoint, &st) == nil && st.Blocks == own.Blocks && st.Files == own.Files
	})
}

// mountOf finds dir's mount in /proc/self/mountinfo. statfs is not enough, because it reports one magic number for all
// FUSE file systems. mountOf prefers the entry with dir's device number. If there is none, as for a btrfs subvolume, it
// returns the longest mount point that contains dir.
func mountOf(dir string, dev uint64) (*mountinfo.Info, error) {
	mounts, err := mountinfo.GetMounts(nil)
	if err != nil {
		return nil, err
	}
	real, err := realPath(dir)
	if err != nil {
		return nil, err
	}
	var byPath, byDev *mountinfo.Info
	longest := -1
	for _, m := range mounts {
		if unix.Mkdev(uint32(m.Major), uint32(m.Minor)) == dev {
			byDev = m
		}
		if below(real, m.Mountpoint) && len(m.Mountpoint) >= longest { // later mounts hide earlier ones
			longest, byPath = len(m.Mountpoint), m
		}
	}
	if byDev != nil {
		return byDev, nil
	}
	if byPath != nil {
		return byPath, nil
	}
	return nil, fmt.Errorf("cannot find the mount of %s in /proc/self/mountinfo", dir)
}

// realPath resolves the symbolic links in dir, so that it can be compared with the paths in mountinfo.
func realPath(dir string) (string, error) {
	f, err := os.Open(dir)
	if err != nil {
		return "", err
	}
	defer f.Close()
	return os.Readlink(fmt.Sprintf("/proc/self/fd/%d", f.Fd()))
}

func below(path, dir string) bool {
	return dir == "/" || path == dir || strings.HasPrefix(path, dir+"/")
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
	return holes, punchHole(fd, 0, 64<<10) == nil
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
