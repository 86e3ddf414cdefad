package runtime

import (
	"cmp"
	"fmt"
	"os"
	"path"
	"slices"
	"strings"
	"unicode"

	"golang.org/x/sys/unix"
)

// A hiddenEntry is a file or directory of the image that the caller's home or working directory would hide.
type hiddenEntry struct {
	path     string
	source   *os.File
	isDir    bool
	readOnly bool // it may be a place for results, which must not be discarded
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

// softwareIn opens the image's entries under b's target that the command may need. If it evidently uses one, that may
// depend on any other. Otherwise only programs and directories with a bin count.
func (s *stage) softwareIn(b Bind) (entries []hiddenEntry) {
	c, host := s.command, s.sources[b.Source]
	hasPrograms := func(file string) bool { return path.Base(file) == "bin" || s.imageMode(file+"/bin").IsDir() }
	files, _ := listBeneath(s.tree, b.Target) // an unreadable directory has nothing to use
	files = slices.DeleteFunc(files, func(file string) bool {
		return userHas(host, path.Base(file)) && !(hasPrograms(file) && c.searches(file)) ||
			slices.ContainsFunc(s.spec.Binds, func(other Bind) bool { return other.Target == file })
	})
	used := slices.ContainsFunc(files, c.mentions)
	if len(files) == 0 || !used && !canHavePlaceholders(host) {
		return nil
	}
	for _, file := range files {
		mode, dotted := s.imageMode(file), strings.HasPrefix(path.Base(file), ".")
		isSoftware := !dotted && (hasPrograms(file) || mode.IsRegular() && mode&0o111 != 0)
		isDependency := used && (mode.IsDir() || !dotted) // an empty .bash_profile on the host would affect logins
		if !isSoftware && !isDependency && !c.mentions(file) {
			continue
		}
		source, err := beneath(s.root, file, missingFails)
		if err != nil {
			continue // a dangling link
		}
		if mode.IsDir() && !hasEntries(proc(source)) {
			_ = source.Close()
			continue
		}
		writable := mode.IsDir() && (dotted || hasPrograms(file) || covered(c.Dir, []string{file}))
		entries = append(entries, hiddenEntry{file, source, mode.IsDir(), s.spec.ReadOnly || !writable})
	}
	return entries
}

// showSoftware mounts entries of the image into b. If the host's directory cannot have mount points, a read-only copy of
// its listing covers it.
func (s *stage) showSoftware(b Bind, entries []hiddenEntry) (err error) {
	host := s.sources[b.Source]
	var cover *os.File
	for _, e := range entries {
		defer e.source.Close()
		var p *placeholder
		switch name := path.Base(e.path); {
		case cover != nil || userHas(host, name):
		case canHavePlaceholders(host):
			if p, err = lockPlaceholder(host, name, e.isDir); err != nil {
				return err
			}
			s.placeholders = append(s.placeholders, p)
		default:
			if cover, err = makeRoom(s.root, e.path); err != nil {
				return err
			}
			defer cover.Close()
		}
		if err := bindInto(s.root, e.source, e.path, s.limits(Bind{ReadOnly: e.readOnly})); err != nil {
			return err
		}
		if p != nil {
			p.mounted, _ = beneath(s.root, e.path, missingFails) // only for removing it
		}
	}
	effect := "changes to the image's files are not kept"
	if cover != nil {
		effect += ", and no file can be created beside them"
		err = unix.Mount("", proc(cover), "", unix.MS_REMOUNT|unix.MS_RDONLY|unix.MS_NOSUID|unix.MS_NODEV, "")
	}
	fmt.Fprintf(os.Stderr, "muster: %s also has the image's software, such as %s: %s; --bind %[1]s mounts only yours\n",
		b.Target, path.Base(entries[len(entries)-1].path), effect)
	return err
}

func (s *stage) releasePlaceholders() {
	for _, p := range s.placeholders {
		p.release()
	}
	s.placeholders = nil
}

// imageMode returns the mode of a file of the image, or os.ModeIrregular if there is none.
func (s *stage) imageMode(file string) os.FileMode {
	f, err := beneath(s.tree, file, missingFails)
	if err != nil {
		return os.ModeIrregular
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return os.ModeIrregular
	}
	return info.Mode()
}

// searches reports whether c's PATH leads into a directory.
func (c Command) searches(dir string) bool {
	return slices.ContainsFunc(strings.Split(Getenv(c.Env, "PATH"), ":"), func(p string) bool { return covered(p, []string{dir}) })
}

// mentions reports whether c's directory, a variable or an argument names a file or something below it.
func (c Command) mentions(file string) bool {
	separates := func(r rune) bool { return unicode.IsSpace(r) || strings.ContainsRune(`:=;,&|<>()'"`, r) }
	words := strings.FieldsFunc(strings.Join(c.Env, " "), separates)
	for _, word := range strings.FieldsFunc(strings.Join(c.Args, " "), separates) {
		if first, rest, _ := strings.Cut(word, "/"); first == "~" || first == "$HOME" || first == "${HOME}" {
			word = path.Join(cmp.Or(Getenv(c.Env, "HOME"), path.Dir(file)), rest)
		}
		if !path.IsAbs(word) {
			word = path.Join(c.Dir, word)
		}
		words = append(words, word)
	}
	return slices.ContainsFunc(append(words, c.Dir), func(word string) bool { return covered(path.Clean(word), []string{file}) })
}
