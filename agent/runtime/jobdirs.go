package runtime

import (
	"errors"
	"fmt"
	"os"
	"path"
	"slices"
	"strings"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/hostpath"
)

// A hiddenEntry is a file or directory of the image that the caller's home or working directory would hide.
type hiddenEntry struct {
	path   string
	source *os.File
	isDir  bool
}

// A hiddenDir is a directory that both the caller and the image have, with the needed entries that the caller's lacks.
type hiddenDir struct {
	path    string
	host    *os.File
	entries []hiddenEntry
}

// hiddenSoftware opens what the caller's home and working directories would hide of the image's software, such as conda
// in /root. The keys are indexes of s.spec.Binds, none of which may be mounted yet.
func (s *stage) hiddenSoftware() map[int][]hiddenDir {
	hidden := map[int][]hiddenDir{}
	for i, b := range s.spec.Binds {
		covers := func(later Bind) bool { return hostpath.Contains(later.Target, b.Target) }
		if !slices.Contains(s.jobDirs, b.Target) || s.sources[b.Source] == nil || slices.Contains(s.o.Binds, b) ||
			slices.ContainsFunc(s.spec.Binds[i+1:], covers) {
			continue
		}
		hidden[i] = s.softwareIn(b.Target, s.sources[b.Source], sync.OnceValue(func() []string { return s.namedPaths(b.Target) }))
	}
	return hidden
}

// softwareIn opens the image's entries under dir that the command needs. None of them hides an entry of host, which is
// mounted on dir: where both have a directory, the search continues only towards the working directory, and in those
// that many programs share. Elsewhere, a part of the image's installation would be mixed into the caller's.
func (s *stage) softwareIn(dir string, host *os.File, named func() []string) (all []hiddenDir) {
	files, _ := listBeneath(s.tree, dir) // an unreadable directory has nothing to use
	files = slices.DeleteFunc(files, func(file string) bool {
		if isUserState(dir) && !s.imageMode(file).IsDir() { // placeholders in ~/.local/bin would break commands on the host
			return true
		}
		return slices.ContainsFunc(s.spec.Binds, func(other Bind) bool { return other.Target == file })
	})
	if len(files) == 0 {
		return nil
	}
	sweepPlaceholders(host, files)
	here := hiddenDir{path: dir, host: host}
	needed := s.neededSoftware(named(), files, host)
	for _, file := range files {
		if slices.Contains(named(), file) && !slices.Contains(needed, file) && s.imageMode(file).IsRegular() && !userHas(host, path.Base(file)) {
			fmt.Fprintf(os.Stderr, "muster: your %s hides the image's %s\n", dir, path.Base(file))
		}
	}
	for _, file := range needed {
		if source, err := beneath(s.root, file, missingFails); err == nil {
			here.entries = append(here.entries, hiddenEntry{file, source, s.imageMode(file).IsDir()})
		}
	}
	if len(here.entries) > 0 {
		all = append(all, here)
	}
	for _, file := range files {
		isInside := func(p string) bool { return hostpath.Contains(file, p) }
		name := path.Base(file)
		switch {
		case !userHas(host, name) || !slices.ContainsFunc(named(), isInside):
		case isInside(s.spec.Workdir) || slices.ContainsFunc(s.jobDirs, isInside) || isUserState(file):
			if inner, err := openPath(int(host.Fd()), name, unix.O_DIRECTORY|unix.O_NOFOLLOW); err == nil {
				all = append(all, s.softwareIn(file, inner, named)...)
			}
		case s.imageMode(file).IsDir() && s.hasCode(file):
			fmt.Fprintf(os.Stderr, "muster: your %s hides the image's\n", file)
		}
	}
	return all
}

// showSoftware mounts entries of the image into a directory of b. They can get mount points until they are sealed.
func (s *stage) showSoftware(b Bind, dir hiddenDir) error {
	effect, entries := "", dir.entries
	if !s.software.reserve(dir.host, entries) {
		if err := s.coverJobDir(dir.path, entries); err != nil {
			return err
		}
		effect = ", and no file can be created beside them"
	}
	var names []string
	for _, e := range entries {
		defer e.source.Close()
		if err := bindInto(s.root, e.source, e.path, s.limits(Bind{})); err != nil {
			return err
		}
		mount, err := beneath(s.root, e.path, missingFails)
		if err != nil {
			return err
		}
		s.software.add(mount)
		names = append(names, path.Base(e.path))
	}
	fmt.Fprintf(os.Stderr, "muster: %s also has files of the image (%s): they are read-only%s; --bind %s mounts only yours\n",
		dir.path, strings.Join(names, ", "), effect, b.Target)
	return nil
}

// coverJobDir covers a directory that cannot have placeholders with a copy of its listing.
func (s *stage) coverJobDir(target string, entries []hiddenEntry) error {
	hasWorkdir := func(dir string) bool { return hostpath.Contains(dir, s.spec.Workdir) }
	if hasWorkdir(target) && !slices.ContainsFunc(entries, func(e hiddenEntry) bool { return hasWorkdir(e.path) }) {
		_ = s.makeWorkdir(s.spec.Workdir) // on the host if possible, where it can take results
	}
	cover, err := makeRoom(s.root, entries[0].path)
	if err == nil {
		s.covers = append(s.covers, cover)
	}
	return err
}

// softwareMounts are the image's entries in the caller's directories. Any goroutine may release them.
type softwareMounts struct {
	mu           sync.Mutex
	mounts       []*os.File
	placeholders []*placeholder
}

// reserve makes the mount points in host. If any fails, as on a full disk, it keeps none and returns false.
func (m *softwareMounts) reserve(host *os.File, entries []hiddenEntry) bool {
	if !canHavePlaceholders(host) {
		return false
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	var made []*placeholder
	for _, e := range entries {
		p, err := lockPlaceholder(host, path.Base(e.path), e.isDir)
		if err != nil {
			releasePlaceholders(made)
			return false
		}
		made = append(made, p)
	}
	m.placeholders = append(m.placeholders, made...)
	return true
}

func (m *softwareMounts) add(mount *os.File) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.mounts = append(m.mounts, mount)
}

// seal makes the entries read-only, because writes to them would be discarded. Mounts below stay as they are.
func (m *softwareMounts) seal() (err error) {
	m.mu.Lock()
	mounts := m.mounts
	m.mu.Unlock()
	for _, mount := range mounts {
		err = errors.Join(err, remount(mount, readOnly))
	}
	return err
}

func (m *softwareMounts) release() {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, mount := range m.mounts {
		for err := error(nil); err == nil; { // makeRoom may have covered it
			err = unix.Unmount(proc(mount), unix.MNT_DETACH)
		}
	}
	closeFiles(m.mounts)
	releasePlaceholders(m.placeholders)
	m.mounts, m.placeholders = nil, nil
}
