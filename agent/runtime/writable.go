package runtime

import (
	"errors"
	"os"
	"path"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/hostpath"
)

// keepWritable mounts the temporary and cache directories on themselves, so that they stay writable when the root becomes
// read-only. A directory that the image does not allow stays read-only, and the program that needs it reports that.
func (s *stage) keepWritable(p process, home string) {
	if !s.spec.ReadOnly || s.noOverlay {
		return
	}
	for _, dir := range []string{"/tmp", "/var/tmp"} {
		if s.isInImage(dir) {
			_ = s.mountOnItself(dir)
		}
	}
	seesHost := !s.isInImage(home) // the program may then take a directory of the node for the node's
	for _, dir := range s.spec.Caches {
		if !path.IsAbs(dir) {
			dir = path.Join("/", home, dir)
		}
		mayHaveResults := hostpath.Contains(dir, path.Join("/", s.spec.Workdir)) || hostpath.Contains(dir, home)
		if mayHaveResults || !s.isInImage(dir) {
			continue
		}
		hidesNodesDir := seesHost && unix.Access(dir, unix.F_OK) == nil
		if !hidesNodesDir && s.makeCache(dir, p) == nil {
			_ = s.mountOnItself(dir)
		}
	}
}

// isInImage reports whether no mount covers dir or one of its parents. It accesses nothing below a mount.
func (s *stage) isInImage(dir string) bool {
	var top uint64
	prefix := "/"
	for i, name := range append([]string{"."}, split(dir)...) {
		prefix = path.Join(prefix, name)
		f, err := beneath(s.root, prefix, missingFails)
		if err != nil {
			return errors.Is(err, unix.ENOENT)
		}
		var st unix.Statx_t
		err = unix.Statx(int(f.Fd()), "", unix.AT_EMPTY_PATH|unix.AT_STATX_DONT_SYNC, unix.STATX_TYPE, &st)
		_ = f.Close()
		device := unix.Mkdev(st.Dev_major, st.Dev_minor)
		if i == 0 {
			top = device
		}
		if err != nil || device != top {
			return false
		}
	}
	return true
}

// makeCache creates dir if it is missing, and gives it to the user of p.
func (s *stage) makeCache(dir string, p process) error {
	f, err := beneath(s.root, dir, missingDir)
	if err != nil {
		return err
	}
	defer f.Close()
	if s.user || p.UID == 0 {
		return nil
	}
	return os.Chown(proc(f), p.UID, p.GID)
}

func (s *stage) mountOnItself(dir string) error {
	f, err := beneath(s.root, dir, missingFails)
	if err != nil {
		return err
	}
	defer f.Close()
	return bindInto(s.root, f, dir, 0)
}
