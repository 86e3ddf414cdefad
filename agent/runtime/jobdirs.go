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
)

// A hiddenEntry is a file or directory of the image that the caller's home or working directory would hide.
type hiddenEntry struct {
	path   string
	source *os.File
	isDir  bool
}

// hiddenSoftware opens what the caller's home and working directories would hide of the image's software, such as conda
// in /root. The keys are indexes of s.spec.Binds, none of which may be mounted yet.
func (s *stage) hiddenSoftware() map[int][]hiddenEntry {
	hidden := map[int][]hiddenEntry{}
	for i, b := range s.spec.Binds {
		covers := func(later Bind) bool { return covered(b.Target, []string{later.Target}) }
		if !slices.Contains(s.jobDirs, b.Target) || s.sources[b.Source] == nil || slices.Contains(s.o.Binds, b) ||
			slices.ContainsFunc(s.spec.Binds[i+1:], covers) {
			continue
		}
		hidden[i] = s.softwareIn(b)
	}
	return hidden
}

// softwareIn opens the image's entries under b's target that the command needs.
func (s *stage) softwareIn(b Bind) (entries []hiddenEntry) {
	host := s.sources[b.Source]
	files, _ := listBeneath(s.tree, b.Target) // an unreadable directory has nothing to use
	files = slices.DeleteFunc(files, func(file string) bool {
		return slices.ContainsFunc(s.spec.Binds, func(other Bind) bool { return other.Target == file })
	})
	if len(files) == 0 {
		return nil
	}
	sweepPlaceholders(host, files)
	for _, file := range s.neededSoftware(b.Target, files, host) {
		if source, err := beneath(s.root, file, missingFails); err == nil {
			entries = append(entries, hiddenEntry{file, source, s.imageMode(file).IsDir()})
		}
	}
	return entries
}

// showSoftware mounts entries of the image into b. They can get mount points until they are sealed.
func (s *stage) showSoftware(b Bind, entries []hiddenEntry) error {
	effect := ""
	if !s.software.reserve(s.sources[b.Source], entries) {
		if err := s.coverJobDir(b, entries); err != nil {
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
	fmt.Fprintf(os.Stderr, "muster: %s also has files of the image (%s): they are read-only%s; --bind %[1]s mounts only yours\n",
		b.Target, strings.Join(names, ", "), effect)
	return nil
}

// coverJobDir covers b, which cannot have placeholders, with a copy of its listing.
func (s *stage) coverJobDir(b Bind, entries []hiddenEntry) error {
	hasWorkdir := func(dir string) bool { return covered(s.spec.Workdir, []string{dir}) }
	if hasWorkdir(b.Target) && !slices.ContainsFunc(entries, func(e hiddenEntry) bool { return hasWorkdir(e.path) }) {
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

// reserve makes the mount points that host lacks. If any fails, as on a full disk, it keeps none and returns false.
func (m *softwareMounts) reserve(host *os.File, entries []hiddenEntry) bool {
	lacking := slices.DeleteFunc(slices.Clone(entries), func(e hiddenEntry) bool { return userHas(host, path.Base(e.path)) })
	if len(lacking) > 0 && !canHavePlaceholders(host) {
		return false
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	var made []*placeholder
	for _, e := range lacking {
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
