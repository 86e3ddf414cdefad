package hostpath

import (
	"cmp"
	"fmt"
	"io/fs"
	"slices"
	"strings"

	"github.com/moby/sys/mountinfo"
	"golang.org/x/sys/unix"
)

// A Kind says where a file system keeps its files.
type Kind int

// The kinds of file system. Each caller decides which assumption is safe for Unknown.
const (
	Unknown Kind = iota
	Disk         // only this node has the files
	Memory       // only this node has the files, and they take up its RAM
	Shared       // the site provides the files to several nodes
)

// IsLocal reports whether only this node accesses the file system.
func (k Kind) IsLocal() bool { return k == Disk || k == Memory }

const zfsMagic = 0x2fc12fc1

// File system types, by their names in the mount table. Common local types also list their statfs magic numbers.
var (
	localTypes = map[string]struct {
		kind  Kind
		magic uint32
	}{
		"tmpfs": {Memory, unix.TMPFS_MAGIC}, "ramfs": {Memory, unix.RAMFS_MAGIC},
		"rootfs": {Memory, unix.TMPFS_MAGIC}, // the initramfs, which Warewulf's nodes run from
		"ext4":   {Disk, unix.EXT4_SUPER_MAGIC}, "xfs": {Disk, unix.XFS_SUPER_MAGIC}, "btrfs": {Disk, unix.BTRFS_SUPER_MAGIC},
		"f2fs": {Disk, unix.F2FS_SUPER_MAGIC}, "zfs": {Disk, zfsMagic}, "overlay": {Disk, unix.OVERLAYFS_SUPER_MAGIC},
	}
	otherDiskTypes = []string{
		"aufs", "bcachefs", "ecryptfs", "exfat", "ext2", "ext3", "hfsplus", "jfs", "nilfs2", "ntfs3", "reiserfs", "ufs", "vfat",
	}
	sharedTypes = []string{
		"9p", "afs", "autofs", "beegfs", "ceph", "cifs", "dvs", "efs", "fhgfs", "gfs2", "glusterfs", "gpfs", "lustre", "nfs",
		"nfs4", "ocfs2", "panfs", "pvfs2", "smb3", "virtiofs", "wekafs", "yrfs",
	}
	// unsharedFUSE lists the FUSE file systems that never count as Shared, because they hold no user data. Each entry is a prefix of a
	// mount's subtype or source.
	unsharedFUSE = []string{
		"cvmfs2", "fuse-overlayfs", "gvfsd-fuse", "lxcfs", "muster", "portal", "rawBridge", "snapfuse", "squashfuse", "stargz",
	}
)

// KindOfMount classifies an entry of the mount table or of /etc/fstab, without accessing the file system.
func KindOfMount(fsType, source, options string) Kind {
	subtype, isFUSE := strings.CutPrefix(fsType+".", "fuse.")
	isNamed := func(name string) bool { return strings.HasPrefix(cmp.Or(subtype, source), name) }
	isPrivate := strings.Contains(options, "user_id=") && !strings.Contains(options, "allow_other")
	switch {
	case slices.Contains(sharedTypes, fsType), isFUSE && !isPrivate && !slices.ContainsFunc(unsharedFUSE, isNamed):
		return Shared
	case strings.HasPrefix(source, "/dev/zram"), strings.HasPrefix(source, "/dev/ram"):
		return Memory
	case slices.Contains(otherDiskTypes, fsType):
		return Disk
	}
	return localTypes[fsType].kind
}

// KindOfStatfs classifies a file system by the result of statfs or fstatfs. It is cheaper than FileSystemOf, but less precise: it
// recognizes only the common local file systems, and classifies every overlay as Disk.
func KindOfStatfs(st unix.Statfs_t) Kind {
	for _, t := range localTypes {
		if t.magic == uint32(st.Type) {
			return t.kind
		}
	}
	return Unknown
}

// A FileSystem is the mount that a path leads to.
type FileSystem struct {
	Kind Kind
	Type string // as in the mount table, such as "ext4"
}

// FileSystemOf returns the file system of an existing file, after following symbolic links.
func FileSystemOf(path string) (FileSystem, error) {
	var st unix.Stat_t
	if err := unix.Stat(path, &st); err != nil {
		return FileSystem{}, &fs.PathError{Op: "stat", Path: path, Err: err}
	}
	mounts, err := mountinfo.GetMounts(nil)
	if err != nil {
		return FileSystem{}, err
	}
	// Find the mount by device number, or else by path. The device number of a btrfs subvolume or of a file in an overlay may not match any
	// mount.
	m := cmp.Or(mountOfDevice(mounts, st.Dev), MountAt(mounts, Real(path)))
	if m == nil {
		return FileSystem{}, fmt.Errorf("cannot find the mount of %s in /proc/self/mountinfo", path)
	}
	if m.FSType == "overlay" && isOverTmpfs(mounts, m.Mountpoint) { // many diskless nodes use an overlay on tmpfs
		return FileSystem{Memory, m.FSType}, nil
	}
	return FileSystem{KindOfMount(m.FSType, m.Source, m.VFSOptions), m.FSType}, nil
}

func mountOfDevice(mounts []*mountinfo.Info, device uint64) *mountinfo.Info {
	for _, m := range slices.Backward(mounts) {
		if unix.Mkdev(uint32(m.Major), uint32(m.Minor)) == device {
			return m
		}
	}
	return nil
}

// MountAt returns the innermost mount that contains path, or nil. The path must contain no symbolic links. If several mounts share a mount
// point, MountAt returns the last mount, which hides the others.
func MountAt(mounts []*mountinfo.Info, path string) (found *mountinfo.Info) {
	for _, m := range mounts {
		if Contains(m.Mountpoint, path) && (found == nil || len(m.Mountpoint) >= len(found.Mountpoint)) {
			found = m
		}
	}
	return found
}

// isOverTmpfs guesses whether an overlay's upper directory is on a tmpfs. An overlay reports the capacity of its upper file system, so the
// function looks for a tmpfs with the same capacity. The upperdir mount option is unreliable, because its path may be relative or may have
// become invalid after switch_root.
func isOverTmpfs(mounts []*mountinfo.Info, overlay string) bool {
	var own unix.Statfs_t
	if unix.Statfs(overlay, &own) != nil {
		return false
	}
	return slices.ContainsFunc(mounts, func(m *mountinfo.Info) bool {
		var st unix.Statfs_t
		return localTypes[m.FSType].kind == Memory && unix.Statfs(m.Mountpoint, &st) == nil && st.Blocks == own.Blocks && st.Files == own.Files
	})
}
