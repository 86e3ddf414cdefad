package userfile

import (
	"context"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/hostpath"
	"github.com/muster-hpc/muster/internal/panics"
	"github.com/muster-hpc/muster/ztoc"
)

// ErrTooMany says that a directory has more entries than ReadDir was asked to list.
var ErrTooMany = errors.New("too many entries")

// statBatch is how many entries of a directory one call examines.
const statBatch = 32

// A Dir is an open directory. It is safe for concurrent use.
//
// The paths that its methods take are clean, have no symbolic links, and are absolute or relative to the directory.
// Relative ones are not affected if the directory is renamed.
type Dir struct {
	workers *workers
	root    *os.File
	public  bool // see Public

	parents     sync.Map // the results of parentAt, by path
	lookups     sync.Map // a *sync.Once for each path that search repeats on FUSE
	fileSystems sync.Map // the results of fileSystemOf, by device
}

// OpenDir is Open for a directory.
func OpenDir(ctx context.Context, path string, user *User) (*Dir, error) {
	d := &Dir{workers: newWorkers(ctx, user)}
	d.public = user != nil && user.UID == 0 || user == nil && os.Geteuid() == 0
	err := d.workers.call(ctx, func() error {
		path, err := realPath(path)
		if err != nil {
			return err
		}
		d.root, err = openReal(nil, path, unix.O_PATH|unix.O_DIRECTORY)
		if err == nil {
			d.closeLater(d.root)
		}
		return err
	})
	if err != nil {
		d.Close()
		return nil, err
	}
	return d, nil
}

func (d *Dir) closeLater(f *os.File) { context.AfterFunc(d.workers.ctx, func() { _ = f.Close() }) }

// Close releases the directory and its files without waiting for the file system.
func (d *Dir) Close() error {
	d.workers.stop()
	return nil
}

// Path returns the directory's real path.
func (d *Dir) Path() string { return d.root.Name() }

// Abs makes a path absolute.
func (d *Dir) Abs(path string) string {
	if filepath.IsAbs(path) {
		return path
	}
	return filepath.Join(d.Path(), path)
}

// An Entry is a file of any type.
type Entry struct {
	Name string
	Stat
	Holes  []ztoc.Range // the large ones of a regular file, in order
	Device uint64       // of its file system, on this node
	Rdev   uint64       // of a device file
	Target string       // of a symbolic link
	Denied error        // set, with nothing but the Name and Size, if the user may not read it
	Locked bool         // a program holds a write lock on it
	// Withheld are the bits of the mode that would give somebody more than its ACL or its file system does.
	// They are set if the Dir is Public.
	Withheld uint32

	allocated int64 // bytes
	born      int64 // Unix nanoseconds; 0 if the file system does not tell
}

// ReadDir returns a directory itself and at most limit entries, sorted by name. Those of /proc and /sys are left out.
// It returns ErrChanged if one vanishes meanwhile.
func (d *Dir) ReadDir(ctx context.Context, path string, limit int) (self Entry, entries []Entry, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var dir *os.File
	var found Entry
	var names []os.DirEntry
	err = d.workers.call(ctx, func() (err error) {
		dir, err = openReal(d.root, path, unix.O_RDONLY|unix.O_DIRECTORY)
		if err != nil {
			return err
		}
		// Not before this call ends: unlike its other methods, os.File's ReadDir panics if the file is closed meanwhile.
		defer func() { context.AfterFunc(ctx, func() { _ = dir.Close() }) }()
		found, err = d.describe(dir)
		if err != nil || fileSystemIs(dir, unix.PROC_SUPER_MAGIC, unix.SYSFS_MAGIC) {
			return err
		}
		found.Locked = d.workers.volumeOf(dir, found.Device).isLocked(dir)
		names, err = dir.ReadDir(limit + 1)
		if err == io.EOF {
			return nil
		}
		return err
	})
	if err == nil && len(names) > limit {
		err = ErrTooMany
	}
	if err != nil {
		return self, nil, d.PathError(path, err)
	}
	entries, err = d.examineAll(ctx, dir, names)
	if err != nil && ctx.Err() != nil { // cancelling closes dir under the workers
		err = context.Cause(ctx)
	}
	return found, entries, err
}

func (d *Dir) examineAll(ctx context.Context, dir *os.File, names []os.DirEntry) ([]Entry, error) {
	slices.SortFunc(names, func(a, b os.DirEntry) int { return strings.Compare(a.Name(), b.Name()) })
	entries := make([]Entry, len(names))
	g, ctx := panics.WithContext(ctx)
	g.SetLimit(MaxCalls)
	for first := 0; first < len(names); first += statBatch {
		g.Go(func() error {
			return d.workers.call(ctx, func() (err error) {
				for i := first; i < min(first+statBatch, len(names)); i++ {
					entries[i], err = d.examine(dir, names[i].Name(), names[i].Type())
					if err != nil && !errors.Is(err, fs.ErrPermission) && fileSystemIs(dir, unix.FUSE_SUPER_MAGIC) {
						_ = control(dir, func(fd int) { hostpath.RepeatLookup(fd, names[i].Name()) })
						entries[i], err = d.examine(dir, names[i].Name(), names[i].Type())
					}
					if err == nil {
						continue
					}
					err = d.PathError(filepath.Join(dir.Name(), names[i].Name()), err)
					if !errors.Is(err, fs.ErrPermission) {
						return err
					}
					entries[i] = Entry{Name: names[i].Name(), Denied: err}
					entries[i].Size = sizeAt(dir, names[i].Name())
				}
				return nil
			})
		})
	}
	if err := g.Wait(); err != nil {
		return nil, err
	}
	return entries, nil
}

// sizeAt returns the size of a file in dir, or -1.
func sizeAt(dir *os.File, name string) int64 {
	st := unix.Stat_t{Size: -1}
	_ = control(dir, func(fd int) { _ = unix.Fstatat(fd, name, &st, unix.AT_SYMLINK_NOFOLLOW) })
	return st.Size
}

// examine describes a file that was seen to have some type. It opens a regular one: unlike stat, that checks the user's
// permission and revalidates NFS's attribute cache.
func (d *Dir) examine(dir *os.File, path string, typ fs.FileMode) (Entry, error) {
	if typ.IsDir() { // the rest is known when it is read
		return Entry{Name: filepath.Base(path), Stat: Stat{Mode: syscall.S_IFDIR}}, nil
	}
	flags := unix.O_PATH
	if typ.IsRegular() {
		flags = readFlags
	}
	f, err := openReal(dir, path, flags)
	if err != nil {
		return Entry{}, err
	}
	defer f.Close()
	e, err := d.describe(f)
	switch {
	case err != nil:
		return e, err
	case typ.IsRegular() != (e.Type() == syscall.S_IFREG):
		return e, ErrChanged
	case e.Type() == syscall.S_IFLNK:
		e.Target, err = readlink(f)
	case e.Type() == syscall.S_IFREG:
		v := d.workers.volumeOf(f, e.Device)
		v.exposeMappedWrites(f)
		e.Locked = v.isLocked(f)
		if !mayBeArchived(f, e) {
			e.Holes = holesOf(f, e)
		}
	}
	return e, err
}

func (d *Dir) describe(f *os.File) (Entry, error) {
	e, err := d.workers.stat(f)
	if d.public && e.Mode&0o077 != 0 && (e.Type() == syscall.S_IFREG || e.Type() == syscall.S_IFDIR) {
		e.Withheld = deniedAtFile(f)
	}
	if err == nil && d.isPrivateMount(f, e.Device) {
		e.Withheld, e.UID = 0o077, 0
	}
	return e, err
}

// Public reports whether the directory's user is root, whose mounts other users can enter.
func (d *Dir) Public() bool { return d.public }

// Has reports whether the user can see one of some paths.
func (d *Dir) Has(ctx context.Context, paths ...string) (bool, error) {
	var found bool
	err := d.workers.call(ctx, func() error {
		found = slices.ContainsFunc(paths, func(path string) bool {
			f, err := openReal(d.root, path, unix.O_PATH)
			if err == nil {
				_ = f.Close()
			}
			return err == nil
		})
		return nil
	})
	return err == nil && found, err
}

func readlink(link *os.File) (string, error) {
	var buf [unix.PathMax]byte
	var n int
	var err error
	if closed := control(link, func(fd int) { n, err = unix.Readlinkat(fd, "", buf[:]) }); closed != nil {
		return "", closed
	}
	return string(buf[:max(n, 0)]), err
}

func leadsNowhere(err error) bool {
	return errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ENOTDIR) || errors.Is(err, syscall.ELOOP) ||
		errors.Is(err, syscall.ENAMETOOLONG)
}

// PathError names the file. Each path has been seen before, so one that leads nowhere is a change.
func (d *Dir) PathError(path string, err error) error {
	if e, ok := errors.AsType[*fs.PathError](err); ok {
		err = e.Err
	}
	if leadsNowhere(err) || errors.Is(err, syscall.ESTALE) {
		err = ErrChanged
	}
	return &fs.PathError{Op: "read", Path: d.Abs(path), Err: err}
}
