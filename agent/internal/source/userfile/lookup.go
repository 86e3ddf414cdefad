package userfile

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"github.com/moby/sys/mountinfo"
	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/hostpath"
)

// Follow returns the real path of what a symbolic link leads to, and describes it as ReadDir would. The path is empty if
// the link leads nowhere.
func (d *Dir) Follow(ctx context.Context, link string) (string, Entry, error) {
	var target string
	var e Entry
	err := d.workers.call(ctx, func() error {
		_, _ = d.search(d.Abs(link)) // revalidates the names on the way; resolving them reports errors
		real, err := filepath.EvalSymlinks(d.Abs(link))
		if err != nil && (leadsNowhere(err) || !errors.As(err, new(*fs.PathError))) { // a loop has no error of its own
			return nil
		}
		if err != nil {
			return err
		}
		info, err := os.Lstat(real)
		if err != nil {
			return err
		}
		target = real
		e, err = d.examine(nil, real, info.Mode().Type())
		return err
	})
	if err != nil {
		return "", Entry{}, d.PathError(link, err)
	}
	return target, e, nil
}

// Searched returns the owners and modes of the directories that a lookup of an absolute path searches, by their real paths.
func (d *Dir) Searched(ctx context.Context, path string) (map[string]Stat, error) {
	var dirs map[string]Stat
	err := d.workers.call(ctx, func() (err error) {
		dirs, err = d.search(path)
		return err
	})
	if err != nil {
		return nil, d.PathError(path, err)
	}
	return dirs, nil
}

// search is Searched on a worker.
func (d *Dir) search(path string) (map[string]Stat, error) {
	const maxLinks = 40 // as in Linux
	dirs := map[string]Stat{}
	at, rest := "/", strings.Split(path, "/")
	for links := 0; len(rest) > 0; {
		name := rest[0]
		rest = rest[1:]
		if name == "" {
			continue
		}
		dir, err := d.parentAt(at)
		if err != nil {
			return nil, err
		}
		dirs[at] = dir.access
		next := filepath.Join(at, name)
		if dir.fuse {
			once, _ := d.lookups.LoadOrStore(next, new(sync.Once))
			once.(*sync.Once).Do(func() { hostpath.RepeatLookup(unix.AT_FDCWD, next) })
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

// A parent is a directory that a lookup searches.
type parent struct {
	access Stat // its owners, and its mode without what is withheld
	fuse   bool
}

// parentAt asks the file server once for each directory. That also makes NFS drop the names that it has cached of an
// earlier version.
func (d *Dir) parentAt(dir string) (parent, error) {
	if known, ok := d.parents.Load(dir); ok {
		return known.(parent), nil
	}
	f, err := openReal(nil, dir, unix.O_PATH|unix.O_DIRECTORY) // triggers an automount
	if err != nil {
		return parent{}, err
	}
	defer f.Close()
	e, err := d.workers.stat(f)
	if err != nil {
		return parent{}, err
	}
	p := parent{Stat{Mode: e.Mode, UID: e.UID, GID: e.GID}, d.fileSystemOf(f, e.Device).fuse}
	if d.public {
		p.access.Mode &^= deniedByACL(func(name string, dest []byte) (int, error) { return unix.Lgetxattr(dir, name, dest) })
	}
	if d.isPrivateMount(f, e.Device) {
		p.access.Mode, p.access.UID = p.access.Mode&^0o077, 0
	}
	d.parents.Store(dir, p)
	return p, nil
}

// A fileSystem is what a listing needs to know about one.
type fileSystem struct {
	fuse    bool
	private []string // its mount points, if it admits only the user who has mounted it
}

// fileSystemOf describes the file system of f, which is on a device.
func (d *Dir) fileSystemOf(f *os.File, device uint64) fileSystem {
	if known, ok := d.fileSystems.Load(device); ok {
		return known.(fileSystem)
	}
	found := fileSystem{fuse: fileSystemIs(f, unix.FUSE_SUPER_MAGIC)}
	if found.fuse {
		mounts, _ := mountinfo.GetMounts(nil) // without /proc, only the modes tell
		for _, m := range mounts {
			private := strings.Contains(m.VFSOptions, "user_id=") && !strings.Contains(m.VFSOptions, "allow_other")
			if private && unix.Mkdev(uint32(m.Major), uint32(m.Minor)) == device {
				found.private = append(found.private, m.Mountpoint)
			}
		}
	}
	d.fileSystems.Store(device, found)
	return found
}

// isPrivateMount reports whether the directory is Public and f is the root of a FUSE mount that admits only root, whatever
// its modes say.
func (d *Dir) isPrivateMount(f *os.File, device uint64) bool {
	return d.public && slices.Contains(d.fileSystemOf(f, device).private, f.Name())
}
