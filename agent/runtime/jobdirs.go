package runtime

import (
	"fmt"
	"os"
	"path"
	"slices"
	"strings"
	"unicode"

	"golang.org/x/sys/unix"
)

// keepImageSoftware keeps the caller's home and working directories from hiding software that the image has at the same
// path, such as conda in /root. Such a directory stays the image's, and the host's other entries are mounted into it.
// The sources of s.spec.Binds must be open.
func (s *stage) keepImageSoftware(dirs []string, c Command) {
	var binds []Bind
	for _, b := range s.spec.Binds {
		var software []string
		if slices.Contains(dirs, b.Target) && s.sources[b.Source] != nil {
			software = s.softwareIn(b, c)
		}
		if len(software) == 0 {
			binds = append(binds, b)
			continue
		}
		binds = append(binds, s.entryBinds(b, software)...)
		fmt.Fprintf(os.Stderr, "muster: %s is the image's, which has %s there: new files directly in it are not kept; "+
			"--bind %[1]s mounts yours instead\n", b.Target, software[0])
	}
	s.spec.Binds = binds
}

// softwareIn lists the image's entries under b's target that a command may need: programs, directories with a bin, and
// whatever c names and only the image has.
func (s *stage) softwareIn(b Bind, c Command) (names []string) {
	if slices.ContainsFunc(s.o.Binds, func(own Bind) bool { return own.Target == b.Target }) {
		return nil // the user's mount covers it anyway
	}
	files, _ := listBeneath(s.tree, b.Target) // an unreadable directory has nothing to use
	for _, file := range files {
		name := path.Base(file)
		isProgram := s.imageMode(file).IsRegular() && s.imageMode(file)&0o111 != 0 && !strings.HasPrefix(name, ".")
		hasPrograms := s.imageMode(file+"/bin").IsDir() || name == "bin"
		switch own := onHost(s.sources[b.Source], name); {
		case hasPrograms && (!own || c.searches(file)), !own && (isProgram || c.mentions(file)):
			names = append(names, name)
		}
	}
	return names
}

func onHost(dir *os.File, name string) bool {
	var st unix.Stat_t
	return unix.Fstatat(int(dir.Fd()), name, &st, unix.AT_SYMLINK_NOFOLLOW) == nil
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
		if !path.IsAbs(word) {
			word = path.Join(c.Dir, word)
		}
		words = append(words, word)
	}
	return slices.ContainsFunc(append(words, c.Dir), func(word string) bool { return covered(path.Clean(word), []string{file}) })
}

// entryBinds opens the entries of b's source, except some, and returns a bind for each.
func (s *stage) entryBinds(b Bind, except []string) (binds []Bind) {
	dir := s.sources[b.Source]
	entries, _ := os.ReadDir(proc(dir)) // the user could not list them in the container either
	for _, e := range entries {
		entry := Bind{Source: path.Join(b.Source, e.Name()), Target: path.Join(b.Target, e.Name()), Optional: true}
		if slices.Contains(except, e.Name()) {
			continue
		}
		if s.sources[entry.Source] == nil {
			f, err := openPath(int(dir.Fd()), e.Name(), 0)
			if err != nil {
				continue // a dangling link
			}
			s.sources[entry.Source] = f
		}
		binds = append(binds, entry)
	}
	return binds
}
