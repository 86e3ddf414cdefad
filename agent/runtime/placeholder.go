package runtime

import (
	"errors"
	"io"
	"os"
	"slices"

	"golang.org/x/sys/unix"
)

// A placeholder is a temporary mount point in a directory of the host. Removing it would also unmount it in other
// containers, so each holds a shared lock, and the last one removes it. The sticky bit tells it from the user's own
// files, also after a container was killed.
type placeholder struct {
	parent  *os.File
	lock    *os.File // named relative to parent
	mounted *os.File // what is mounted on it
}

// canHavePlaceholders reports whether a directory is writable and local: other nodes would not see the locks.
func canHavePlaceholders(dir *os.File) bool {
	var st unix.Statfs_t
	local := append([]uint32{unix.TMPFS_MAGIC, unix.RAMFS_MAGIC, unix.OVERLAYFS_SUPER_MAGIC}, diskTypes...)
	return unix.Fstatfs(int(dir.Fd()), &st) == nil && slices.Contains(local, uint32(st.Type)) && unix.Access(proc(dir), unix.W_OK) == nil
}

// lockPlaceholder creates a placeholder, or joins the containers that use it.
func lockPlaceholder(parent *os.File, name string, isDir bool) (*placeholder, error) {
	at := int(parent.Fd())
	for range 100 { // another container may remove it until it is locked
		var err error
		if isDir {
			err = unix.Mkdirat(at, name, unix.S_ISVTX|0o755)
		} else {
			err = unix.Mknodat(at, name, unix.S_IFREG|unix.S_ISVTX|0o644, 0)
		}
		if err != nil && !errors.Is(err, unix.EEXIST) {
			return nil, err
		}
		fd, err := unix.Openat(at, name, unix.O_RDONLY|unix.O_NOFOLLOW|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)
		if errors.Is(err, unix.ENOENT) {
			continue
		}
		if err != nil {
			return nil, err
		}
		p := &placeholder{parent: parent, lock: os.NewFile(uintptr(fd), name)}
		if unix.Flock(fd, unix.LOCK_SH) == nil && p.isLinked() {
			return p, nil
		}
		_ = p.lock.Close()
	}
	return nil, errors.New("cannot lock its mount point")
}

// isLinked reports whether the locked file still has its name.
func (p *placeholder) isLinked() bool {
	var locked, named unix.Stat_t
	return unix.Fstat(int(p.lock.Fd()), &locked) == nil &&
		unix.Fstatat(int(p.parent.Fd()), p.lock.Name(), &named, unix.AT_SYMLINK_NOFOLLOW) == nil && locked.Ino == named.Ino
}

// release removes the placeholder, unless another container uses it or the user has written to it.
func (p *placeholder) release() {
	defer p.lock.Close()
	if p.mounted != nil {
		_ = unix.Unmount(proc(p.mounted), unix.MNT_DETACH)
		_ = p.mounted.Close()
	}
	if unix.Flock(int(p.lock.Fd()), unix.LOCK_EX|unix.LOCK_NB) == nil && p.isLinked() && !userHas(p.parent, p.lock.Name()) {
		_ = os.Remove(proc(p.parent) + "/" + p.lock.Name()) // or the next container does
	}
}

// userHas reports whether a directory has an entry that is not a placeholder.
func userHas(dir *os.File, name string) bool {
	file := proc(dir) + "/" + name
	info, err := os.Lstat(file)
	switch {
	case err != nil:
		return false
	case info.Mode()&(os.ModeSticky|0o022) != os.ModeSticky:
		return true
	case info.IsDir():
		return hasEntries(file)
	}
	return info.Size() > 0
}

// hasEntries reports whether a directory exists and may not be empty.
func hasEntries(dir string) bool {
	f, err := os.Open(dir)
	if err == nil {
		defer f.Close()
		_, err = f.Readdirnames(1)
	}
	return !errors.Is(err, io.EOF) && !errors.Is(err, os.ErrNotExist)
}
