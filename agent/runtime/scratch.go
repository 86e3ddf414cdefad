package runtime

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sys/unix"
)

// A scratch is a temporary directory on a local disk that holds a container's writable layer.
//
// In a user namespace, overlayfs marks removed and replaced directories with user.* extended attributes, which tmpfs has
// only since Linux 6.6. Before that, removing or moving one of the image's directories fails unless the layer is on a disk.
//
// The creator holds a lock on the directory until it has removed it. One without a lock was left by a killed process, and
// SweepScratch removes it.
type scratch struct{ dir *os.File }

// minScratchSpace keeps layers off disks that would be full sooner than memory.
const minScratchSpace = 1 << 30

// diskTypes are the local file systems that overlayfs accepts as an upper layer.
var diskTypes = []uint32{unix.EXT4_SUPER_MAGIC, unix.XFS_SUPER_MAGIC, unix.BTRFS_SUPER_MAGIC, unix.F2FS_SUPER_MAGIC}

const probeAttribute = "user.muster"

// tmpfsHasUserAttributes is a variable so that tests can take the path of older kernels.
var tmpfsHasUserAttributes = func() bool {
	fd, err := unix.MemfdCreate("probe", unix.MFD_CLOEXEC) // a file of the kernel's own tmpfs
	if err != nil {
		return false
	}
	defer unix.Close(fd)
	return unix.Fsetxattr(fd, probeAttribute, nil, 0) == nil
}

func scratchPrefix(uid int) string { return fmt.Sprintf(".muster-layer-%d-", uid) }

// newScratch returns a scratch in the first suitable one of dirs, or nil if the layer belongs in memory. It does if it has
// a size limit, which a directory could not enforce.
func newScratch(o HoldOptions, dirs ...string) *scratch {
	if o.Layer != "" || o.WritableSize > 0 || os.Geteuid() == 0 || tmpfsHasUserAttributes() {
		return nil
	}
	for _, dir := range dirs {
		var st unix.Statfs_t
		if !filepath.IsAbs(dir) || unix.Statfs(dir, &st) != nil || !slices.Contains(diskTypes, uint32(st.Type)) {
			continue
		}
		sweep(dir, os.Geteuid()) // first, since that may free the space
		if unix.Statfs(dir, &st) != nil || st.Bavail*uint64(st.Bsize) < minScratchSpace {
			continue
		}
		if s := createScratch(dir); s != nil {
			return s
		}
	}
	return nil
}

func createScratch(parent string) *scratch {
	for range 8 { // another process's sweep can remove the directory before it is locked
		path, err := os.MkdirTemp(parent, scratchPrefix(os.Geteuid()))
		if err != nil {
			return nil
		}
		s, err := lockScratch(path, os.Geteuid())
		if err != nil {
			continue
		}
		if _, err := os.Lstat(path); err != nil {
			s.Close()
			continue
		}
		if unix.Fsetxattr(int(s.dir.Fd()), probeAttribute, nil, 0) != nil {
			s.Close()
			return nil
		}
		return s
	}
	return nil
}

// lockScratch fails if path is in use, or is not a directory of the user.
func lockScratch(path string, uid int) (*scratch, error) {
	dir, err := os.OpenFile(path, os.O_RDONLY|unix.O_DIRECTORY|unix.O_NOFOLLOW, 0)
	if err != nil {
		return nil, err
	}
	var st unix.Stat_t
	err = unix.Fstat(int(dir.Fd()), &st)
	if err == nil && int(st.Uid) != uid {
		err = fs.ErrPermission
	}
	if err == nil {
		err = unix.Flock(int(dir.Fd()), unix.LOCK_EX|unix.LOCK_NB)
	}
	if err != nil {
		return nil, errors.Join(err, dir.Close())
	}
	return &scratch{dir}, nil
}

// path returns "" for nil.
func (s *scratch) path() string {
	if s == nil {
		return ""
	}
	return s.dir.Name()
}

// Close removes the directory. It accepts nil.
func (s *scratch) Close() {
	if s == nil {
		return
	}
	_ = RemoveLayer(s.path()) // the next sweep tries again
	_ = s.dir.Close()
}

// SweepScratch removes the writable layers that a user's killed processes have left for HoldOptions.Scratch.
func SweepScratch(dir string, uid int) {
	if !tmpfsHasUserAttributes() {
		sweep(dir, uid)
		sweep(privateDir, uid)
	}
}

func sweep(dir string, uid int) {
	entries, _ := os.ReadDir(dir)
	for _, e := range entries {
		if !strings.HasPrefix(e.Name(), scratchPrefix(uid)) {
			continue
		}
		if s, err := lockScratch(filepath.Join(dir, e.Name()), uid); err == nil {
			s.Close()
		}
	}
}

// RemoveLayer removes a directory that holds writable layers. Those have directories that even their owner may not
// write to: overlayfs's own, and copies of the image's.
func RemoveLayer(dir string) error {
	if os.Geteuid() != 0 {
		_ = filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
			if err == nil && d.IsDir() {
				_ = os.Chmod(path, 0o700)
			}
			return nil
		})
	}
	return os.RemoveAll(dir)
}

// CanHoldLayer reports whether overlayfs accepts dir as HoldOptions.Layer, as far as the type of its file system tells.
// The root of a diskless node is often one that it rejects.
func CanHoldLayer(dir string) bool {
	var st unix.Statfs_t
	return unix.Statfs(dir, &st) != nil || uint32(st.Type) != unix.OVERLAYFS_SUPER_MAGIC && uint32(st.Type) != unix.RAMFS_MAGIC
}
