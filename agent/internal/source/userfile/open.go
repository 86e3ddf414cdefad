package userfile

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/hostpath"
)

// A User is the identity whose permissions apply to a file.
type User struct{ UID, GID uint32 }

const (
	noGroup       = 65534
	lookupTimeout = 30 * time.Second
)

// groups returns the user's groups, the primary one first. It runs id(1), because a static binary cannot use NSS
// modules such as sssd. A GID of 0 means that none was given: only the account database grants root's group.
func (u User) groups(ctx context.Context) []int {
	var groups []int
	if u.GID != 0 {
		groups = append(groups, int(u.GID))
	}
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, "/usr/bin/id", "-G", "+"+strconv.FormatUint(uint64(u.UID), 10))
	cmd.WaitDelay = time.Second
	if out, err := cmd.Output(); err == nil { // a uid without an account has no further groups
		for field := range strings.FieldsSeq(string(out)) {
			if gid, err := strconv.Atoi(field); err == nil {
				groups = append(groups, gid)
			}
		}
	}
	if groups == nil {
		return []int{noGroup}
	}
	return groups
}

// impersonate gives the calling goroutine the user's file permissions for the rest of its life.
func (u User) impersonate(groups []int) error {
	runtime.LockOSThread() // never unlocked, so the thread exits with the goroutine
	// Unlike those of package syscall, these calls affect one thread.
	err := errors.Join(unix.Setgroups(groups), unix.Setfsgid(groups[0]), unix.Setfsuid(int(u.UID)))
	// setfsuid and setfsgid report no failure; with an invalid ID they return the current one.
	uid, _ := unix.SetfsuidRetUid(-1)
	gid, _ := unix.SetfsgidRetGid(-1)
	if err != nil || uid != int(u.UID) || gid != groups[0] {
		return fmt.Errorf("uid %d cannot open files as uid %d: %w", os.Geteuid(), u.UID, os.ErrPermission)
	}
	return nil
}

// realPath is filepath.EvalSymlinks for an absolute path, with the names that the file servers have now.
func realPath(path string) (string, error) {
	revalidate(path)
	real, err := filepath.EvalSymlinks(path)
	if err != nil || real == path {
		return real, err
	}
	revalidate(real)
	return filepath.EvalSymlinks(path)
}

// revalidate fetches the attributes of the directories above a path. NFS trusts the names that it has cached until it
// sees their directory change.
func revalidate(path string) {
	var st unix.Statx_t
	for i, c := range path {
		if c == '/' {
			_ = unix.Statx(unix.AT_FDCWD, path[:i+1], unix.AT_STATX_FORCE_SYNC, unix.STATX_BASIC_STATS, &st) // opening reports errors
		}
	}
}

// openRegular opens a regular file by its real path.
func openRegular(path string) (*os.File, error) {
	path, err := realPath(path)
	if err != nil {
		return nil, err
	}
	switch info, err := os.Lstat(path); {
	case err == nil && info.IsDir():
		return nil, ErrDirectory
	case err == nil && !info.Mode().IsRegular():
		return nil, ErrNotRegular // opening a device can have side effects
	}
	return openReal(nil, path, readFlags)
}

// readFlags keep an open from waiting, should the file have become a FIFO.
const readFlags = unix.O_RDONLY | unix.O_NONBLOCK | unix.O_NOCTTY

// openReal opens a clean path, absolute or relative to dir, without letting the kernel follow any symbolic link. The
// links in /proc, such as /proc/self/fd/N, would bypass directory permissions by the rights of the process instead of
// those of the user.
func openReal(dir *os.File, path string, flags int) (*os.File, error) {
	var fd int
	var err error
	name := path
	if filepath.IsAbs(path) {
		fd, err = openBeneath(unix.AT_FDCWD, path, flags)
	} else {
		name = filepath.Join(dir.Name(), path)
		if closed := control(dir, func(dir int) { fd, err = openBeneath(dir, path, flags) }); closed != nil {
			return nil, closed
		}
	}
	if err != nil {
		return nil, err
	}
	if flags&unix.O_NONBLOCK != 0 {
		_ = unix.SetNonblock(fd, false)
	}
	return os.NewFile(uintptr(fd), name), nil
}

func openBeneath(dir int, path string, flags int) (int, error) {
	parts := strings.Split(path, "/")
	if parts[0] == "" {
		parts[0] = "/"
	}
	last := len(parts) - 1
	for _, part := range parts[:last] {
		next, err := openat(dir, part, unix.O_PATH|unix.O_DIRECTORY)
		if err != nil {
			return -1, err
		}
		defer unix.Close(next)
		dir = next
	}
	return openat(dir, cmp.Or(parts[last], "."), flags)
}

// openat asks the file server before it reports a refusal, a missing file or a wrong type, which the client may have cached.
func openat(dir int, name string, flags int) (int, error) {
	fd, err := openOnce(dir, name, flags)
	if err != unix.EACCES && !leadsNowhere(err) {
		return fd, err
	}
	var fs unix.Statfs_t
	if err != unix.EACCES && unix.Fstatfs(dir, &fs) == nil && fs.Type == unix.FUSE_SUPER_MAGIC {
		hostpath.RepeatLookup(dir, name)
	}
	var st unix.Statx_t
	for _, path := range []string{"", name} {
		_ = unix.Statx(dir, path, unix.AT_EMPTY_PATH|unix.AT_SYMLINK_NOFOLLOW|unix.AT_STATX_FORCE_SYNC, unix.STATX_BASIC_STATS, &st)
	}
	return openOnce(dir, name, flags)
}

func openOnce(dir int, name string, flags int) (int, error) {
	for {
		if fd, err := unix.Openat(dir, name, flags|unix.O_CLOEXEC|unix.O_NOFOLLOW, 0); err != unix.EINTR {
			return fd, err
		}
	}
}

// control calls fn with the descriptor of f, which stays valid even if f is closed meanwhile.
func control(f *os.File, fn func(fd int)) error {
	conn, err := f.SyscallConn()
	if err != nil {
		return err
	}
	return conn.Control(func(fd uintptr) { fn(int(fd)) })
}

// fileSystemIs reports whether f is on a file system with one of some magic numbers.
func fileSystemIs(f *os.File, magic ...uint32) bool {
	return slices.Contains(magic, uint32(statfs(f).Type))
}

// statfs returns zeros after an error.
func statfs(f *os.File) (fs unix.Statfs_t) {
	_ = control(f, func(fd int) { _ = unix.Fstatfs(fd, &fs) })
	return fs
}

// hasLocalInodeNumbers reports whether each node may number the files of f's file system in its own way.
func hasLocalInodeNumbers(f *os.File) bool {
	return fileSystemIs(f, unix.FUSE_SUPER_MAGIC, unix.CIFS_SUPER_MAGIC, unix.SMB2_SUPER_MAGIC, unix.V9FS_MAGIC)
}
