package hostpath

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"sync"

	"golang.org/x/sys/unix"
)

// errNotSupp is the kernel's internal ENOTSUPP, which Cray's DVS returns to programs.
const errNotSupp = unix.Errno(524)

// IsUnsupported reports whether a system call has failed because the file system lacks the feature. NFS answers ENOLCK if it
// has no lock service.
func IsUnsupported(err error) bool {
	return errors.Is(err, errors.ErrUnsupported) || errors.Is(err, errNotSupp) || errors.Is(err, unix.ENOLCK)
}

// Refresh makes a network file system check with its server whether a file exists, and reload the file's attributes. Opening the file is
// not enough on FUSE, or on NFS with nocto. Refresh ignores errors, because the caller's next access reports them.
func Refresh(path string) {
	var st unix.Statx_t
	stat := func(path string) error {
		return unix.Statx(unix.AT_FDCWD, path, unix.AT_STATX_FORCE_SYNC, unix.STATX_BASIC_STATS, &st)
	}
	dir := filepath.Dir(path)
	// Stat the parent directory first. This makes NFS drop its cached directory entries if the directory has changed.
	err := stat(dir)
	if err == unix.ENOENT && dir != path {
		Refresh(dir)
	}
	// Skip RepeatLookup if dir is known not to be on FUSE. On other file systems, RepeatLookup would lock dir without any benefit.
	if err != nil || isFUSE(dir, unix.Mkdev(st.Dev_major, st.Dev_minor)) {
		RepeatLookup(unix.AT_FDCWD, path)
	}
	_ = stat(path)
}

// fuseDevices caches the result of isFUSE for each device number. The statfs call in isFUSE is expensive on a parallel file system, where
// it contacts every server.
var fuseDevices sync.Map

func isFUSE(path string, device uint64) bool {
	known, ok := fuseDevices.Load(device)
	if !ok {
		var st unix.Statfs_t
		known = unix.Statfs(path, &st) != nil || st.Type == unix.FUSE_SUPER_MAGIC
		fuseDevices.Store(device, known)
	}
	return known.(bool)
}

// RepeatLookup makes the kernel look up name again on a FUSE file system, where lookups stay cached even if the directory changes. The
// kernel bypasses this cache only for a name that is about to be created, so RepeatLookup tries to create name as a hard link to "/".
// Nothing is created, because linking a directory always fails.
func RepeatLookup(dir int, name string) { _ = unix.Linkat(unix.AT_FDCWD, "/", dir, name, 0) }

// plainRenames makes RenameNew's last fallback, an Lstat followed by a plain rename, atomic within this process.
var plainRenames sync.Mutex

// RenameNew renames a regular file, or returns fs.ErrExist if the new name is taken. On a file system with neither rename flags
// nor hard links, it may replace a file that another process creates at the same moment.
func RenameNew(from, to string) error {
	if unix.Renameat2(unix.AT_FDCWD, from, unix.AT_FDCWD, to, unix.RENAME_NOREPLACE) == nil {
		return nil
	}
	linkErr := os.Link(from, to)
	if errors.Is(linkErr, fs.ErrExist) {
		return linkErr
	}
	plainRenames.Lock()
	defer plainRenames.Unlock()
	info, err := os.Lstat(to)
	switch {
	case err == nil && linkErr != nil:
		return &os.LinkError{Op: "rename", Old: from, New: to, Err: unix.EEXIST}
	case err == nil && info.Mode().IsRegular():
		_ = os.Remove(from) // ignore the error, because the file already has its new name
		return nil
	}
	// Fall back to a plain rename. On BeeGFS with sysCreateHardlinksAsSymlinks, os.Link has created a symbolic link, which the rename
	// replaces.
	return os.Rename(from, to)
}
