package store

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/errtext"
)

// DefaultDir returns the default directory of this user's store. For root it is /var/lib/muster. For other users it is
// $XDG_CACHE_HOME/muster or ~/.cache/muster if that is on a local disk, which is rare on clusters, and otherwise
// /var/tmp/muster-UID or /tmp/muster-UID. Directories that another user owns are skipped, and so is a home directory
// in which another node has the store open. The directory may not exist yet.
func DefaultDir() (string, error) {
	uid := os.Geteuid()
	if uid == 0 {
		return "/var/lib/muster", nil
	}
	cache := os.Getenv("XDG_CACHE_HOME")
	if home := os.Getenv("HOME"); !filepath.IsAbs(cache) && filepath.IsAbs(home) {
		cache = filepath.Join(home, ".cache")
	}
	return defaultDir(uid, cache, usersDir, "/tmp")
}

// defaultDir implements DefaultDir for user uid. cache may be empty, and tmps are world-writable directories.
func defaultDir(uid int, cache string, tmps ...string) (string, error) {
	var why []string
	if filepath.IsAbs(cache) {
		dir := filepath.Join(cache, "muster")
		err := checkLocal(dir)
		if err == nil {
			err = checkDir(dir, uid)
		}
		if err == nil {
			err = checkUnclaimed(dir)
		}
		if err == nil {
			return dir, nil
		}
		why = append(why, err.Error())
	}
	for _, tmp := range tmps {
		dir := filepath.Join(tmp, fmt.Sprintf("muster-%d", uid))
		err := checkLocal(dir)
		if err == nil {
			err = checkDir(dir, uid)
		}
		if err == nil {
			return dir, nil
		}
		why = append(why, err.Error())
	}
	return "", fmt.Errorf("no usable cache directory: %s; specify one with --store-dir DIR", errtext.Cause(why...))
}

// checkLocal returns an error unless dir, or its nearest existing ancestor, is writable and on a local file system.
func checkLocal(dir string) error {
	for at := dir; ; at = filepath.Dir(at) {
		f, err := probeType(at)
		if errors.Is(err, fs.ErrNotExist) && at != filepath.Dir(at) {
			continue
		}
		if err != nil {
			return err
		}
		if f.Network {
			return fmt.Errorf("%s: %w: %s", dir, ErrNetwork, f.Type)
		}
		if unix.Faccessat(unix.AT_FDCWD, at, unix.W_OK|unix.X_OK, unix.AT_EACCESS) != nil {
			return fmt.Errorf("%s is not writable", at)
		}
		return nil
	}
}

// checkDir returns an error if dir exists but is not safe as a store for user uid.
func checkDir(dir string, uid int) error {
	var st unix.Stat_t
	err := unix.Lstat(dir, &st)
	switch {
	case err == unix.ENOENT:
		return nil
	case err != nil:
		return fmt.Errorf("%s: %w", dir, err)
	case st.Mode&unix.S_IFMT != unix.S_IFDIR:
		return fmt.Errorf("%s is not a directory", dir)
	case int(st.Uid) != uid:
		return fmt.Errorf("%s belongs to user %d, not to %d", dir, st.Uid, uid)
	case st.Mode&0o022 != 0:
		return fmt.Errorf("%s is writable by others (mode %#o): chmod 700 it", dir, st.Mode&0o777)
	}
	return nil
}

// makeDir creates dir, private to this user, and its parents, or checks dir if it exists. dir may be a symbolic link
// only if this user or root owns the link, and this user owns its target.
func makeDir(dir string) error {
	if real, err := filepath.EvalSymlinks(dir); err == nil && real != dir {
		var st unix.Stat_t
		if err := unix.Lstat(dir, &st); err != nil {
			return err
		}
		if st.Mode&unix.S_IFMT == unix.S_IFLNK && int(st.Uid) != os.Geteuid() && st.Uid != 0 {
			return fmt.Errorf("%s is a symbolic link owned by user %d", dir, st.Uid)
		}
		return checkDir(real, os.Geteuid())
	}
	if err := os.MkdirAll(filepath.Dir(dir), 0o755); err != nil {
		return err
	}
	// If another user has created a symbolic link here meanwhile, Mkdir does not follow it and checkDir rejects it.
	if err := os.Mkdir(dir, 0o700); err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	return checkDir(dir, os.Geteuid())
}
