package runtime

import (
	"fmt"
	"io/fs"
	"os"
	"path"
	"slices"
	"strings"
	"syscall"

	"github.com/muster-hpc/muster/internal/hostpath"
)

// Nobody misses what is in these directories, or has one of these names, in lower case.
var (
	transientDirs = []string{"/tmp", "/var/tmp", "/run", "/var/run", "/var/lock", "/var/log", "/var/lib/apt/lists"}

	transientNames = []string{
		"cache", "caches", "*.cache", "*_cache", "*-cache", "__pycache__", "*.pyc", ".ccache", ".nv", ".triton", ".npm", ".fontconfig",
		".tmp", "*.tmp", "*.pid", ".lock", ".*.lock", "lock", "lock-frontend",
		".*history", ".lesshst", ".viminfo", ".wget-hsts", ".wh..*",
	}
)

const (
	maxLayerEntries = 100000 // limits the search, which delays the end of a container
	maxPlaces       = 3      // in one description
)

// A layerSnapshot is the state of a writable layer before the command starts, when it has only what muster has put there.
type layerSnapshot struct {
	upper   *os.Root
	workdir string
	before  map[string]syscall.Timespec
}

// snapshotLayer returns nil if upper cannot be read. The methods accept nil.
func snapshotLayer(upper, workdir string) *layerSnapshot {
	root, err := os.OpenRoot(upper)
	if err != nil {
		return nil
	}
	l := &layerSnapshot{upper: root, workdir: workdir}
	l.before, _ = l.changeTimes(nil)
	return l
}

func (l *layerSnapshot) close() {
	if l != nil {
		_ = l.upper.Close()
	}
}

// changeTimes lists the layer's files, links and deletions, except transient ones and those in the directories of skip.
func (l *layerSnapshot) changeTimes(skip []string) (times map[string]syscall.Timespec, complete bool) {
	times, skip = map[string]syscall.Timespec{}, slices.Concat(transientDirs, skip)
	// A working directory has results, even if it is in /tmp or also serves as a cache.
	searchWorkdir := hostpath.AnyContains(skip, l.workdir) && !slices.Contains(transientDirs, l.workdir)
	visited := 0
	_ = fs.WalkDir(l.upper.FS(), ".", func(name string, e fs.DirEntry, err error) error {
		visited++
		if visited > maxLayerEntries {
			return fs.SkipAll
		}
		if err != nil {
			return nil
		}
		name = "/" + name
		if searchWorkdir && hostpath.Contains(name, l.workdir) {
			return nil
		}
		inWorkdir := searchWorkdir && hostpath.Contains(l.workdir, name)
		isSkipped := hostpath.AnyContains(skip, name) && !inWorkdir
		transient := isSkipped || hasTransientName(name)
		if transient && e.IsDir() {
			return fs.SkipDir
		}
		if transient || e.Type()&(fs.ModeDir|fs.ModeSocket|fs.ModeNamedPipe) != 0 {
			return nil
		}
		if info, err := e.Info(); err == nil {
			times[name] = info.Sys().(*syscall.Stat_t).Ctim
		}
		return nil
	})
	return times, visited <= maxLayerEntries
}

func hasTransientName(file string) bool {
	name := strings.ToLower(path.Base(file))
	return slices.ContainsFunc(transientNames, func(pattern string) bool {
		matches, _ := path.Match(pattern, name)
		return matches
	})
}

// describeChanges names the files that have changed since the snapshot, as in `12 files in "/opt/conda"`, or returns "".
// env is the command's environment, which may name directories for caches and temporary files.
func (l *layerSnapshot) describeChanges(env []string) string {
	if l == nil {
		return ""
	}
	var transient, files []string
	for _, kv := range env {
		name, value, _ := strings.Cut(kv, "=")
		namesTransient := name == "TMPDIR" || strings.Contains(name, "CACHE")
		if namesTransient && path.IsAbs(value) && path.Clean(value) != "/" {
			transient = append(transient, path.Clean(value))
		}
	}
	now, complete := l.changeTimes(transient)
	for file, changed := range now {
		if changed != l.before[file] {
			files = append(files, file)
		}
	}
	switch {
	case len(files) == 0:
		return ""
	case !complete:
		return fmt.Sprintf("at least %d files in %s", len(files), describePlaces(files))
	case len(files) == 1:
		return fmt.Sprintf("%.200q", files[0])
	}
	return fmt.Sprintf("%d files in %s", len(files), describePlaces(files))
}

// describePlaces names the common directory of the files in each top-level directory, starting with the one that has most.
func describePlaces(files []string) string {
	type place struct {
		dir   string
		files int
	}
	var places []*place
	byTop := map[string]*place{}
	for _, file := range slices.Sorted(slices.Values(files)) {
		dir := path.Dir(file)
		top, _, _ := strings.Cut(dir[1:], "/")
		p := byTop[top]
		if p == nil {
			p = &place{dir: dir}
			byTop[top], places = p, append(places, p)
		}
		for p.dir != "/" && !hostpath.Contains(p.dir, dir) {
			p.dir = path.Dir(p.dir)
		}
		p.files++
	}
	slices.SortStableFunc(places, func(a, b *place) int { return b.files - a.files })
	var names []string
	for _, p := range places[:min(len(places), maxPlaces)] {
		names = append(names, fmt.Sprintf("%.100q", p.dir))
	}
	if len(places) > maxPlaces {
		return strings.Join(names, ", ") + " and elsewhere"
	}
	return strings.Join(names, ", ")
}
