package userfile

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"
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

// openRegular opens a regular file without letting the kernel follow any symbolic link. The links in /proc, such as
// /proc/self/fd/N, would bypass directory permissions by the rights of the process instead of those of the user.
func openRegular(path string) (*os.File, error) {
	path, err := filepath.EvalSymlinks(path)
	if err != nil {
		return nil, err
	}
	const flags = unix.O_CLOEXEC | unix.O_NOFOLLOW
	fd, err := unix.Open("/", flags|unix.O_PATH, 0)
	if err != nil {
		return nil, err
	}
	defer func() { unix.Close(fd) }()
	for part := range strings.FieldsFuncSeq(filepath.Dir(path), func(r rune) bool { return r == '/' }) {
		next, err := openat(fd, part, flags|unix.O_PATH|unix.O_DIRECTORY)
		if err != nil {
			return nil, err
		}
		unix.Close(fd)
		fd = next
	}
	if info, err := os.Lstat(path); err == nil && !info.Mode().IsRegular() {
		return nil, ErrNotRegular // opening a device can have side effects
	}
	file, err := openat(fd, filepath.Base(path), flags|unix.O_RDONLY|unix.O_NONBLOCK|unix.O_NOCTTY)
	if err != nil {
		return nil, err
	}
	_ = unix.SetNonblock(file, false) // it only kept the open from waiting, had the file become a FIFO
	return os.NewFile(uintptr(file), path), nil
}

func openat(dir int, name string, flags int) (int, error) {
	for {
		if fd, err := unix.Openat(dir, name, flags, 0); err != unix.EINTR {
			return fd, err
		}
	}
}
