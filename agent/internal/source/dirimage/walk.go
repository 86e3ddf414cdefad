package dirimage

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"

	"github.com/muster-hpc/muster/agent/internal/source/userfile"
	"github.com/muster-hpc/muster/internal/hostpath"
	"github.com/muster-hpc/muster/internal/panics"
	"github.com/muster-hpc/muster/ztoc"
)

// readTries is how often a directory is read whose entries vanish meanwhile, as Python's temporary files do.
const readTries = 3

// A Kind is what a tree is used for, as far as its top level shows. It decides about links that lead out of the tree.
type Kind int

const (
	// Data has such links replaced by their targets. A Hugging Face snapshot consists of them.
	Data Kind = iota
	// Environment keeps the absolute ones: a copy of a system's program would not find its libraries.
	Environment
	// RootFS keeps all links, because they are resolved within a container. What the user may not read is left out, because
	// nearly every distribution has such files, like /etc/shadow.
	RootFS
	// Layout is an OCI image layout.
	Layout
)

// rootMarkers are files that a root file system has some of, and a data set with directories of the same names does not.
var rootMarkers = []string{"bin/sh", "usr/bin/sh", "etc/passwd", "etc/os-release", "usr/lib/os-release"}

func (w *walk) kindOf(ctx context.Context, top []userfile.Entry) (Kind, error) {
	has := func(name string) bool {
		return slices.ContainsFunc(top, func(e userfile.Entry) bool { return e.Name == name })
	}
	switch {
	case has("oci-layout") && has("index.json"):
		return Layout, nil
	case has(".singularity.d"):
		return RootFS, nil
	case has("conda-meta") || has("pyvenv.cfg"):
		return Environment, nil
	case has("etc") && has("bin") && (has("usr") || has("dev")):
		marked, err := w.dir.Has(ctx, rootMarkers...)
		if marked || err != nil {
			return RootFS, err
		}
	}
	return Data, nil
}

// List lists a tree. It fails unless the user may read all of it, apart from what mayOmit allows. Sockets are left out.
// It also fails if a program holds a write lock in the tree. Locks within a mount do not reach the originals, so readers would not
// wait for that program, and the lock may guard any of the files.
func List(ctx context.Context, dir *userfile.Dir) (*Listing, Kind, error) {
	return list(ctx, dir, MaxEntries)
}

func list(ctx context.Context, dir *userfile.Dir, limit int) (*Listing, Kind, error) {
	w := &walk{dir: dir, limit: limit}
	return w.list(ctx)
}

func (w *walk) list(ctx context.Context) (*Listing, Kind, error) {
	var all []found
	for level := []folder{{name: ".", path: "."}}; len(level) > 0; {
		files, below := make([][]found, len(level)), make([][]folder, len(level))
		g, ctx := panics.WithContext(ctx)
		g.SetLimit(userfile.MaxCalls)
		for i, f := range level {
			g.Go(func() (err error) {
				files[i], below[i], err = w.visit(ctx, f)
				return err
			})
		}
		if err := g.Wait(); err != nil {
			return nil, 0, err
		}
		all, level = append(all, slices.Concat(files...)...), slices.Concat(below...)
	}
	if w.onlyLarge {
		all = keepLargest(all)
	}
	exits := exitsOf(all)
	l, err := arrange(w.dir.Path(), linkDuplicates(all))
	if err != nil {
		return nil, 0, err
	}
	l.Exits = exits
	latest := slices.MaxFunc(all, func(a, b found) int { return cmp.Compare(a.ChangeTime, b.ChangeTime) })
	latest.AwaitClockTick()
	return l, w.kind, nil
}

// A walk is the state of one call of List.
type walk struct {
	dir     *userfile.Dir
	limit   int
	entries atomic.Int64
	kind    Kind // set while the root is visited, before anything else is

	onlyLarge bool // see ListLarge
}

// A folder is a directory that has yet to be read.
type folder struct {
	name  string
	path  string   // name, or a real path outside the tree
	depth int      // below the root, or below the last link that was followed
	via   []string // the real paths of those links

	redirection redirection // if it is a link itself
}

// A found entry also has what is valid on this node only.
type found struct {
	Entry
	device      uint64
	redirection redirection
}

func newFound(at folder, e userfile.Entry) found {
	f := found{Entry{Name: at.name, Stat: e.Stat, Rdev: e.Rdev, Link: e.Target, Holes: e.Holes}, e.Device, at.redirection}
	f.Mode = restrict(e)
	if e.Type() != syscall.S_IFREG { // these would only make the listing larger, and differ more often
		f.Size, f.Inode, f.Links, f.Mount = 0, userfile.Inode{}, 0, userfile.Mount{}
	} else if at.path != at.name {
		f.Source = at.path
	}
	return f
}

// visit returns a directory with its files, and its subdirectories.
func (w *walk) visit(ctx context.Context, f folder) (files []found, below []folder, err error) {
	self, entries, err := w.read(ctx, f.path)
	if errors.Is(err, fs.ErrPermission) && w.mayOmit(f.name) { // it may be needed as a mount point
		self, err = userfile.Entry{Stat: userfile.Stat{Mode: syscall.S_IFDIR | 0o700}}, nil
	}
	if err == nil && f.name == "." && !w.onlyLarge {
		w.kind, err = w.kindOf(ctx, entries)
	}
	if err == nil && f.depth == 0 {
		err = w.confine(ctx, f, &self)
	}
	if err == nil && self.Locked {
		err = w.dir.PathError(f.path, userfile.ErrLocked)
	}
	if err != nil {
		return nil, nil, err
	}
	files = append(files, newFound(f, self))
	for _, e := range entries {
		if e.Denied != nil && (w.mayOmit(e.Name) || isLockFile(e)) {
			continue
		}
		if e.Denied != nil {
			return nil, nil, e.Denied
		}
		child := folder{name: path.Join(f.name, e.Name), path: path.Join(f.path, e.Name), depth: f.depth + 1, via: f.via}
		if len(child.name) > maxPath {
			return nil, nil, fmt.Errorf("%w: a path in %.100q is longer than %d bytes", ztoc.ErrTooLarge, f.name, maxPath)
		}
		if e.Type() == syscall.S_IFLNK && w.kind != RootFS && !staysWithin(e.Target, f.depth) {
			child, e, err = w.resolve(ctx, child, e)
			if err != nil {
				return nil, nil, err
			}
		}
		if e.Locked {
			return nil, nil, w.dir.PathError(child.path, userfile.ErrLocked)
		}
		switch e.Type() {
		case syscall.S_IFDIR:
			below = append(below, child)
		case syscall.S_IFSOCK:
		default:
			files = append(files, newFound(child, e))
		}
	}
	return files, below, nil
}

func (w *walk) read(ctx context.Context, path string) (self userfile.Entry, entries []userfile.Entry, err error) {
	readDir := w.dir.ReadDir
	if w.onlyLarge {
		readDir = w.readLarge
	}
	for range readTries {
		self, entries, err = readDir(ctx, path, w.limit)
		if !errors.Is(err, userfile.ErrChanged) {
			break
		}
	}
	if errors.Is(err, userfile.ErrTooMany) || w.entries.Add(int64(len(entries))) > int64(w.limit) {
		err = fmt.Errorf("%w: a directory may have at most %d files, links and subdirectories", ztoc.ErrTooLarge, w.limit)
	}
	return self, entries, err
}

// staysWithin reports whether a link's target means the same in a copy of the depth directories above it.
func staysWithin(target string, depth int) bool {
	for strings.HasPrefix(target, "../") && depth > 0 {
		target, depth = target[len("../"):], depth-1
	}
	return !path.IsAbs(target) && !slices.Contains(strings.Split(target, "/"), "..")
}

// resolve returns what to list for a link that may lead out of the tree: its target, or a link that works in a mount.
func (w *walk) resolve(ctx context.Context, at folder, link userfile.Entry) (folder, userfile.Entry, error) {
	root := w.dir.Path()
	keep := w.kind == Environment && path.IsAbs(link.Target)
	target, e, err := w.dir.Follow(ctx, at.path)
	if keep && errors.Is(err, fs.ErrPermission) {
		return at, link, nil
	}
	if err != nil || target == "" {
		return at, link, err
	}
	// Keep a link into /proc or /sys as a link, because those files do not report their true size and differ between nodes.
	if hostpath.Contains("/proc", target) || hostpath.Contains("/sys", target) {
		// Do not use the resolved target, in which /proc/self has been expanded to this process's ID.
		link.Target = absTarget(w.dir.Abs(at.path), link.Target)
		return at, link, nil
	}
	via := append(slices.Clip(at.via), w.dir.Abs(at.path))
	loops := slices.ContainsFunc(via, func(link string) bool { return hostpath.Contains(target, link) })
	if !keep || hostpath.Contains(root, target) {
		at.redirection = redirectionOf(absTarget(w.dir.Abs(at.path), link.Target), target)
	}
	followed := folder{name: at.name, path: target, via: via, redirection: at.redirection}
	switch {
	case hostpath.Contains(root, target):
		link.Target, err = filepath.Rel(path.Join(root, path.Dir(at.name)), target)
	case keep:
	case e.Type() == syscall.S_IFREG:
		err = w.confine(ctx, followed, &e)
		return followed, e, err
	case e.Type() == syscall.S_IFDIR && !loops:
		return followed, e, nil
	default:
		link.Target = target
	}
	return at, link, err
}

// linkDuplicates sorts the entries by name, and turns all but the first name of a regular file into hard links.
func linkDuplicates(all []found) []Entry {
	type file struct {
		device uint64
		userfile.Stat
		path string // of a file with one link, because not every file system has unique inode numbers
	}
	slices.SortFunc(all, func(a, b found) int { return strings.Compare(a.Name, b.Name) })
	first := map[file]string{}
	entries := make([]Entry, len(all))
	for i, f := range all {
		entries[i] = f.Entry
		if f.Type() != syscall.S_IFREG || f.Links < 2 && f.Source == "" {
			continue
		}
		key := file{device: f.device, Stat: f.Stat}
		if f.Links < 2 {
			key.path = f.Source
		}
		if name, ok := first[key]; ok {
			entries[i] = Entry{Name: f.Name, Stat: userfile.Stat{Mode: f.Mode}, Link: name}
		} else {
			first[key] = f.Name
		}
	}
	return entries
}
