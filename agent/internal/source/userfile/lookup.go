package userfile

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/moby/sys/mountinfo"
	"golang.org/x/sys/unix"
)

// Follow returns the real path of what a symbolic link leads to, and describes it as ReadDir would. The path is empty if
// the link leads nowhere.
func (d *Dir) Follow(ctx context.Context, link string) (string, Entry, error) {
	var target string
	var e Entry
	err := d.workers.call(ctx, func() (err error) {
		_, _ = d.search(d.Abs(link), false) // revalidates the directories on the way; follow reports errors
		target, e, err = d.follow(d.Abs(link))
		if err != nil || target == "" {
			_, _ = d.search(d.Abs(link), true)
			target, e, err = d.follow(d.Abs(link))
		}
		return err
	})
	if err != nil {
		return "", Entry{}, d.PathError(link, err)
	}
	return target, e, nil
}

func (d *Dir) follow(link string) (string, Entry, error) {
	real, err := filepath.EvalSymlinks(link)
	if err != nil && (leadsNowhere(err) || !errors.As(err, new(*fs.PathError))) { // a loop has no error of its own
		return "", Entry{}, nil
	}
	if err != nil {
		return "", Entry{}, err
	}
	info, err := os.Lstat(real)
	if err == nil && info.IsDir() {
		_, err = d.accessTo(real) // examine trusts the type of a directory
	}
	if err != nil {
		return "", Entry{}, err
	}
	e, err := d.examine(nil, real, info.Mode().Type())
	return real, e, err
}

// Searched returns the owners and modes of the directories that a lookup of an absolute path searches, by their real paths.
func (d *Dir) Searched(ctx context.Context, path string) (map[string]Stat, error) {
	var dirs map[string]Stat
	err := d.workers.call(ctx, func() (err error) {
		dirs, err = d.search(path, false)
		return err
	})
	if err != nil {
		return nil, d.PathError(path, err)
	}
	return dirs, nil
}

// search is Searched on a worker. With uncached, it looks each name up again.
func (d *Dir) search(path string, uncached bool) (map[string]Stat, error) {
	const maxLinks = 40 // as in Linux
	dirs := map[string]Stat{}
	at, rest := "/", strings.Split(path, "/")
	for links := 0; len(rest) > 0; {
		name := rest[0]
		rest = rest[1:]
		if name == "" {
			continue
		}
		st, err := d.accessTo(at)
		if err != nil {
			return nil, err
		}
		dirs[at] = st
		next := filepath.Join(at, name)
		if uncached {
			repeatLookup(next)
		}
		target, err := os.Readlink(next)
		if err != nil { // it is no link
			at = next
			continue
		}
		links++
		if links > maxLinks {
			return nil, unix.ELOOP
		}
		rest = append(strings.Split(target, "/"), rest...)
		if filepath.IsAbs(target) {
			at = "/"
		}
	}
	return dirs, nil
}

// repeatLookup is repeatFUSELookup for a real path.
func repeatLookup(path string) {
	dir, err := openReal(nil, filepath.Dir(path), unix.O_PATH|unix.O_DIRECTORY)
	if err != nil {
		return
	}
	defer dir.Close()
	_ = control(dir, func(fd int) { repeatFUSELookup(fd, filepath.Base(path)) })
}

// accessTo returns a directory's owners, and its mode without what is withheld. It asks the file server once for each
// directory, which also makes NFS drop the names that it has cached of an earlier version.
func (d *Dir) accessTo(dir string) (Stat, error) {
	if known, ok := d.access.Load(dir); ok {
		return known.(Stat), nil
	}
	f, err := openReal(nil, dir, unix.O_PATH|unix.O_DIRECTORY) // triggers an automount
	if err != nil {
		return Stat{}, err
	}
	defer f.Close()
	e, err := d.workers.stat(f)
	if err != nil {
		return Stat{}, err
	}
	st := Stat{Mode: e.Mode, UID: e.UID, GID: e.GID}
	if d.public {
		st.Mode &^= deniedByACL(func(name string, dest []byte) (int, error) { return unix.Lgetxattr(dir, name, dest) })
	}
	if d.isPrivateMount(f, e.Device) {
		st.Mode, st.UID = st.Mode&^0o077, 0
	}
	d.access.Store(dir, st)
	return st, nil
}

// isPrivateMount reports whether the directory is Public and f is the root of a FUSE mount that admits only root, whatever
// its modes say.
func (d *Dir) isPrivateMount(f *os.File, device uint64) bool {
	if !d.public {
		return false
	}
	points, ok := d.private.Load(device)
	if !ok {
		points, _ = d.private.LoadOrStore(device, privateMountPoints(f, device))
	}
	return slices.Contains(points.([]string), f.Name())
}

// privateMountPoints returns where f's file system is mounted, if it is FUSE without allow_other.
func privateMountPoints(f *os.File, device uint64) (points []string) {
	if !fileSystemIs(f, unix.FUSE_SUPER_MAGIC) {
		return nil
	}
	mounts, _ := mountinfo.GetMounts(nil) // without /proc, only the modes tell
	for _, m := range mounts {
		if unix.Mkdev(uint32(m.Major), uint32(m.Minor)) != device || m.FSType == "virtiofs" {
			continue
		}
		if !slices.Contains(strings.Split(m.VFSOptions, ","), "allow_other") {
			points = append(points, m.Mountpoint)
		}
	}
	return points
}
