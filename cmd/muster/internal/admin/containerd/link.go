package containerd

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/containerd/containerd/v2/core/mount"
	continuity "github.com/containerd/continuity/fs"
	"github.com/containerd/continuity/sysx"
	"golang.org/x/sys/unix"
)

// linkLayer fills a new overlay snapshot with the top layer of a view. Committed layers never change, so they can share
// their files; between file systems these are copied.
func linkLayer(view, active []mount.Mount) error {
	from, err := topDir(view, "lowerdir=")
	if err != nil {
		return err
	}
	to, err := topDir(active, "upperdir=")
	if err != nil {
		return err
	}
	if err = linkTree(from, to); !errors.Is(err, unix.EXDEV) {
		return err
	}
	if err := os.RemoveAll(to); err != nil {
		return err
	}
	return continuity.CopyDir(to, from)
}

// topDir returns the first directory of an overlay option. A snapshot of a single directory is a bind mount.
func topDir(mounts []mount.Mount, option string) (string, error) {
	if len(mounts) == 1 && mounts[0].Type == "bind" {
		return filepath.EvalSymlinks(mounts[0].Source)
	}
	for _, m := range mounts {
		for _, o := range m.Options {
			if dirs, ok := strings.CutPrefix(o, option); ok {
				first, _, _ := strings.Cut(dirs, ":")
				return filepath.EvalSymlinks(first)
			}
		}
	}
	return "", fmt.Errorf("not an overlay snapshot: %v", mounts)
}

// linkTree recreates the directory from in the existing directory to, with hard links to everything but directories.
func linkTree(from, to string) error {
	entries, err := os.ReadDir(from)
	if err != nil {
		return err
	}
	for _, e := range entries {
		src, dst := filepath.Join(from, e.Name()), filepath.Join(to, e.Name())
		if !e.IsDir() {
			err = os.Link(src, dst)
		} else if err = os.Mkdir(dst, 0o700); err == nil {
			err = linkTree(src, dst)
		}
		if err != nil {
			return err
		}
	}
	return copyAttributes(from, to)
}

// copyAttributes copies a directory's owner, mode, times and extended attributes, one of which marks it as opaque.
func copyAttributes(from, to string) error {
	st, err := os.Lstat(from)
	if err != nil {
		return err
	}
	names, err := sysx.LListxattr(from)
	if err != nil && !errors.Is(err, unix.ENOTSUP) {
		return &fs.PathError{Op: "listxattr", Path: from, Err: err}
	}
	for _, name := range names {
		value, err := sysx.LGetxattr(from, name)
		if err == nil {
			err = sysx.LSetxattr(to, name, value, 0)
		}
		if err != nil {
			return &fs.PathError{Op: "copy attribute " + name, Path: to, Err: err}
		}
	}
	owner := st.Sys().(*syscall.Stat_t)
	return errors.Join(os.Lchown(to, int(owner.Uid), int(owner.Gid)), os.Chmod(to, st.Mode()), os.Chtimes(to, st.ModTime(), st.ModTime()))
}
