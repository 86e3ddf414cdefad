package runtime

import (
	"errors"
	"io"
	"os"
	"path"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/hostpath"
)

// A placeholder is a temporary mount point in a directory of the host. Removing it would also unmount it in other
// containers, so each holds a shared lock, and the last one removes it. The sticky bit tells it from the user's own
// files, also after a container was killed.
type placeholder struct {
	parent *os.File
	lock   *os.File // named relative to parent
}

// placeholderText is a syntax error in scripting languages. An empty script would run on the host, and succeed.
const placeholderText = ") This is a mount point of muster run. Delete it if no container is running.\n"

// canHavePlaceholders reports whether a directory is writable and local: other nodes would not see the locks.
func canHavePlaceholders(dir *os.File) bool {
	var st unix.Statfs_t
	return unix.Fstatfs(int(dir.Fd()), &st) == nil && hostpath.KindOfStatfs(st).IsLocal() && unix.Access(proc(dir), unix.W_OK) == nil
}

// lockPlaceholder creates a placeholder, or joins the containers that use it.
func lockPlaceholder(parent *os.File, name string, isDir bool) (*placeholder, error) {
	at := int(parent.Fd())
	for range 100 { // another container may remove it until it is locked
		var err error
		if isDir {
			err = unix.Mkdirat(at, name, unix.S_ISVTX|0o755)
		} else {
			err = createPlaceholderFile(proc(parent) + "/" + name)
		}
		if err != nil && !errors.Is(err, unix.EEXIST) {
			return nil, err
		}
		p, err := openPlaceholder(parent, name)
		if errors.Is(err, unix.ENOENT) {
			continue
		}
		if err != nil {
			return nil, err
		}
		if unix.Flock(int(p.lock.Fd()), unix.LOCK_SH) == nil && p.isLinked() {
			return p, nil
		}
		_ = p.lock.Close()
	}
	return nil, errors.New("cannot lock its mount point")
}

func createPlaceholderFile(file string) error {
	f, err := os.OpenFile(file, os.O_CREATE|os.O_EXCL|os.O_WRONLY, os.ModeSticky|0o644)
	if err != nil {
		return err
	}
	_, _ = f.WriteString(placeholderText) // an empty one also serves as a mount point
	return f.Close()
}

func openPlaceholder(parent *os.File, name string) (*placeholder, error) {
	fd, err := unix.Openat(int(parent.Fd()), name, unix.O_RDONLY|unix.O_NOFOLLOW|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, err
	}
	return &placeholder{parent: parent, lock: os.NewFile(uintptr(fd), name)}, nil
}

// sweepPlaceholders removes what killed containers have left in parent for these files of the image.
func sweepPlaceholders(parent *os.File, files []string) {
	if !canHavePlaceholders(parent) {
		return
	}
	for _, file := range files {
		if userHas(parent, path.Base(file)) {
			continue
		}
		if p, err := openPlaceholder(parent, path.Base(file)); err == nil {
			p.release()
		}
	}
}

func releasePlaceholders(all []*placeholder) {
	for _, p := range all {
		p.release()
	}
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
	case info.Size() == int64(len(placeholderText)):
		text, err := os.ReadFile(file)
		return string(text) != placeholderText && !errors.Is(err, os.ErrNotExist)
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
