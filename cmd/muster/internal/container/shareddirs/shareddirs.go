// Package shareddirs reads the list of directories that a user wants muster to serve on their own paths.
//
// muster mounts a copy over each directory in a private mount namespace, and starts the program or its container from
// there. So every path to the directory, and every bind mount of it or of a parent, leads to the copy. A directory that
// cannot be served stays as it is.
//
// A directory that is marked as a cache stays in place and writable. Only its large files are covered, each by its own mount.
package shareddirs

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/moby/sys/mountinfo"
	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/internal/hostpath"
	"github.com/muster-hpc/muster/lazyfs"
)

// Variable is the environment variable with the list. Slurm's plug-in and cmd/step know it too.
const Variable = "MUSTER_SHARED_DIRS"

// cacheMark precedes the name of a directory that programs also write to.
const cacheMark = "cache="

// Timeout is how long a program waits for its directories to be mounted, before it reads the originals.
const Timeout = 5 * time.Minute

// A List is the directories that a user has named.
type List struct {
	Dirs     []Dir
	Warnings []string // one for each name that is not in Dirs, or is in memory

	// names lists the absolute paths of the named directories, including those not in Dirs. Caches have the prefix cacheMark.
	names []string
}

// A Dir is a directory by its two absolute paths.
type Dir struct {
	Path string // as the user named it
	Real string // without symbolic links
	// Cache says that programs write to the directory. muster then serves only its large files.
	Cache bool
}

// String returns the real path, prefixed with cacheMark if the directory is a cache.
func (d Dir) String() string { return marked(d.Real, d.Cache) }

// DirOf is the inverse of Dir.String.
func DirOf(s string) Dir {
	path, cache := strings.CutPrefix(s, cacheMark)
	return Dir{path, path, cache}
}

func marked(path string, cache bool) string {
	if cache {
		return cacheMark + path
	}
	return path
}

// Image returns the name of the image that covers the directory.
func (d Dir) Image() (string, error) {
	// Append a slash, so that no part of the directory's name is parsed as a digest.
	ref, err := origin.ParseReference(d.Real + "/")
	if d.Cache {
		ref = ref.LargeFiles()
	}
	return ref.String(), err
}

// Paths returns the real paths of some directories.
func Paths(dirs []Dir) (paths []string) {
	for _, d := range dirs {
		paths = append(paths, d.Real)
	}
	return paths
}

// systemDirs must not be replaced by a snapshot, or hide a container's own.
var systemDirs = []string{"/dev", "/etc", "/proc", "/run", "/sys", "/tmp", "/usr/bin"}

// Parse reads lists whose names are separated by colons or commas. Relative names start at cwd, and ~/ at home.
func Parse(values []string, cwd, home string) (l List) {
	absolute := func(name string) string {
		if rest, ok := strings.CutPrefix(name, "~/"); ok && home != "" {
			return hostpath.Join(home, "./"+rest)
		}
		return hostpath.Join(cwd, name)
	}
	exists := func(name string) bool {
		_, err := os.Lstat(absolute(name))
		return err == nil
	}
	isKnown := func(name string) bool {
		path, _ := cutMark(name, exists)
		return exists(path)
	}
	for _, value := range values {
		for _, name := range split(value, isKnown) {
			path, cache := cutMark(name, exists)
			l.add(absolute(path), cache)
		}
	}
	l.spreadMarks()
	return l
}

// cutMark removes the cacheMark prefix from name, unless a file exists whose name includes the prefix. A bare "cache=", which an
// unset variable can produce, is left unchanged, so that it does not select the working directory.
func cutMark(name string, exists func(string) bool) (path string, cache bool) {
	path, cache = strings.CutPrefix(name, cacheMark)
	if !cache || path == "" || exists(name) {
		return name, false
	}
	return path, true
}

// spreadMarks finds each listed directory that is or contains a cache. It marks that directory and all listed directories inside it
// as caches, because they are served together.
func (l *List) spreadMarks() {
	for _, outer := range l.Dirs {
		isInside := func(d Dir) bool { return hostpath.Contains(outer.Real, d.Real) || d.isReachedThrough(outer) }
		if !slices.ContainsFunc(l.Dirs, func(d Dir) bool { return d.Cache && isInside(d) }) {
			continue
		}
		for i, d := range l.Dirs {
			l.Dirs[i].Cache = d.Cache || isInside(d)
		}
	}
}

// isReachedThrough reports whether d.Path passes through the directory outer, even if a symbolic link then leads elsewhere.
func (d Dir) isReachedThrough(outer Dir) bool {
	for parent := filepath.Dir(d.Path); parent != filepath.Dir(parent); parent = filepath.Dir(parent) {
		resolved, err := filepath.EvalSymlinks(parent)
		if err == nil && hostpath.Contains(outer.Real, resolved) {
			return true
		}
	}
	return false
}

// maxSeparators is how many separators a name may contain.
const maxSeparators = 8

// split returns the names in a list. A separator, or a blank beside one, is part of a name if a file has that name.
func split(list string, exists func(string) bool) (names []string) {
	for list != "" {
		var ends []int
		for i := 0; i <= len(list) && len(ends) <= maxSeparators; i++ {
			if i == len(list) || list[i] == ':' || list[i] == ',' {
				ends = append(ends, i)
			}
		}
		end := ends[0]
		name := strings.TrimSpace(list[:end])
		for _, at := range ends {
			if at > 0 && exists(list[:at]) {
				name, end = list[:at], at
			}
		}
		if name != "" {
			names = append(names, name)
		}
		list = list[min(end+1, len(list)):]
	}
	return names
}

func (l *List) add(name string, cache bool) {
	d, err := resolve(name)
	d.Cache = cache
	if slices.Contains(l.names, marked(d.Path, cache)) {
		return
	}
	l.names = append(l.names, marked(d.Path, cache))
	if pathErr, ok := errors.AsType[*fs.PathError](err); ok {
		err = pathErr.Err
	}
	if err != nil {
		l.Warnings = append(l.Warnings, fmt.Sprintf("ignoring the shared directory %s: %v", d.Path, err))
		return
	}
	l.Dirs = append(l.Dirs, d)
	if isInMemory(d.Real) {
		l.Warnings = append(l.Warnings, Fallback(errInMemory, d.Real))
	}
}

var errInMemory = errors.New("it is in this node's memory, where writes through a mapping cannot be detected")

func isInMemory(dir string) bool {
	found, err := hostpath.FileSystemOf(dir)
	return err == nil && found.Kind == hostpath.Memory
}

// resolve sets Path even if it fails.
func resolve(name string) (d Dir, err error) {
	d.Path = filepath.Clean(name)
	if !filepath.IsAbs(name) {
		return d, errors.New("the working directory is unknown")
	}
	_, err = os.Stat(name + "/.") // also triggers an automount
	if err != nil {
		return d, err
	}
	d.Real, err = filepath.EvalSymlinks(name)
	if err != nil {
		return d, err
	}
	if slices.Contains(strings.Split(name, "/"), "..") {
		d.Path = d.Real
	}
	if i := slices.IndexFunc(systemDirs, func(system string) bool { return hostpath.Contains(d.Real, system) }); i >= 0 {
		return d, fmt.Errorf("programs need the node's own %s", systemDirs[i])
	}
	return d, nil
}

// String returns a value of Variable that means the same in any working directory.
func (l List) String() string { return strings.Join(l.names, ":") }

// Env returns the variables to add to environ for a program that sees the directories. pip installs to ~/.local if its environment
// is read-only, and that package would then shadow those of all the user's environments.
func (l List) Env(environ []string) []string {
	_, isSet := runtime.LookupEnv(environ, "PIP_USER")
	if isSet || !slices.ContainsFunc(l.Dirs, func(d Dir) bool { return !d.Cache }) {
		return nil
	}
	return []string{"PIP_USER=0"}
}

// Unserved returns the directories to mount on, sorted by their real paths. It omits those inside another, those in memory, and those that
// muster already serves to this process, as in a nested command.
func (l List) Unserved() (dirs []Dir) {
	for _, d := range l.Dirs {
		isParent := func(other Dir) bool { return other.Real != d.Real && hostpath.Contains(other.Real, d.Real) }
		isCovered := d.Cache && hasServedFiles(d.Real)
		if !slices.ContainsFunc(l.Dirs, isParent) && !isInMemory(d.Real) && !isServed(d.Real) && !isCovered {
			dirs = append(dirs, Dir{d.Real, d.Real, d.Cache})
		}
	}
	slices.SortFunc(dirs, func(a, b Dir) int { return strings.Compare(a.Real, b.Real) })
	return slices.Compact(dirs)
}

func isServed(dir string) bool {
	var st unix.Stat_t
	if unix.Stat(dir, &st) != nil {
		return false
	}
	for ; ; dir = filepath.Dir(dir) {
		if c, err := lazyfs.Mounted(dir); err == nil {
			return unix.Mkdev(c.Major, c.Minor) == st.Dev
		}
		if dir == "/" {
			return false
		}
	}
}

// hasServedFiles reports whether dir is, or is inside, a cache whose large files muster serves to this process.
func hasServedFiles(dir string) bool {
	// The error is ignored. At worst, the files are served twice.
	mounts, _ := mountinfo.GetMounts(mountinfo.FSTypeFilter("fuse." + lazyfs.Subtype))
	return slices.ContainsFunc(mounts, func(m *mountinfo.Info) bool {
		cache, ok := strings.CutSuffix(m.Mountpoint, m.Root)
		return ok && cache != "" && hostpath.Contains(cache, dir)
	})
}

// Binds returns the bind mounts that give a container each directory on its own paths, whether it is served or not.
// chosen are the mounts of the user and the site, who have thereby decided what is on their targets and below.
func (l List) Binds(chosen []runtime.Bind) (binds []runtime.Bind) {
	if len(l.Dirs) == 0 {
		return nil
	}
	var all []runtime.Bind
	for _, d := range l.Dirs {
		for _, target := range []string{d.Real, d.Path} {
			all = append(all, runtime.Bind{Source: d.Real, Target: target, ReadOnly: !d.Cache, Optional: true})
		}
	}
	targets := mountedTargets(chosen)
	for _, b := range runtime.OrderBinds(all) {
		if !hostpath.AnyContains(targets, b.Target) {
			binds, targets = append(binds, b), append(targets, b.Target)
		}
	}
	return binds
}

// mountedTargets leaves out optional bind mounts that will be skipped.
func mountedTargets(binds []runtime.Bind) (targets []string) {
	for _, b := range binds {
		if b.Optional && !b.Tmpfs && unix.Access(b.Source, unix.F_OK) != nil {
			continue
		}
		targets = append(targets, b.Target)
	}
	return targets
}

// Fallback is the warning that some directories are not served.
func Fallback(cause error, dirs ...string) string {
	return fmt.Sprintf("reading the original of %s: %s", strings.Join(dirs, ", "), strings.Join(strings.Fields(cause.Error()), " "))
}
