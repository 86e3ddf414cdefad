package runtime

import (
	"errors"
	"io/fs"
	"os"
	"path"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/hostpath"
)

// placeBind mounts b, even where the image cannot be written and has no mount point. Optional files of /etc are not worth
// that.
func (s *stage) placeBind(b Bind, src *os.File) error {
	err := s.mountBind(b, src)
	if !s.noOverlay || !errors.Is(err, unix.EROFS) || b.Optional && hostpath.Contains("/etc", b.Target) {
		return err
	}
	cover, err := makeRoom(s.root, b.Target)
	if err != nil {
		return err
	}
	s.covers = append(s.covers, cover)
	return s.mountBind(b, src)
}

// makeRoom allows a mount point to be created in a root that has no overlay. It covers the nearest directory above
// target with a tmpfs that has the same entries, and returns that tmpfs.
func makeRoom(root, target string) (*os.File, error) {
	dir := path.Dir(target)
	below, err := beneath(root, dir, missingFails)
	for errors.Is(err, fs.ErrNotExist) && dir != "/" {
		dir = path.Dir(dir)
		below, err = beneath(root, dir, missingFails)
	}
	if err != nil {
		return nil, err
	}
	defer below.Close()
	entries, err := os.ReadDir(proc(below))
	if err != nil {
		return nil, err
	}
	if err := mountFS("muster-dir", proc(below), "tmpfs", unix.MS_NOSUID|unix.MS_NODEV, "mode=0755"); err != nil {
		return nil, &os.PathError{Op: "mount tmpfs on", Path: dir, Err: err}
	}
	cover, err := beneath(root, dir, missingFails)
	if err != nil {
		return nil, err
	}
	if err := restoreEntries(root, dir, below, cover, entries); err != nil {
		return nil, errors.Join(err, cover.Close())
	}
	return cover, nil
}

// restoreEntries skips entries that have been removed since they were listed, as happens in a directory of the host.
func restoreEntries(root, dir string, below, cover *os.File, entries []fs.DirEntry) error {
	for _, e := range entries {
		switch err := restoreEntry(root, dir, below, cover, e); {
		case errors.Is(err, unix.ENOENT) || errors.Is(err, unix.ESTALE):
			_ = os.Remove(proc(cover) + "/" + e.Name()) // its mount point, if any
		case err != nil:
			return err
		}
	}
	return nil
}

// restoreEntry makes an entry of a covered directory visible again in dir, which covers it.
func restoreEntry(root, dir string, below, cover *os.File, e fs.DirEntry) error {
	if e.Type() != fs.ModeSymlink {
		src, err := openPath(int(below.Fd()), e.Name(), unix.O_NOFOLLOW)
		if err != nil {
			return err
		}
		defer src.Close()
		return bindInto(root, src, path.Join(dir, e.Name()), 0)
	}
	link, err := os.Readlink(proc(below) + "/" + e.Name())
	if err != nil {
		return err
	}
	return os.Symlink(link, proc(cover)+"/"+e.Name())
}
