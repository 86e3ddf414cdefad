package entry

import (
	"fmt"
	"io"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/runtime"
)

// siteLibraries is where containers have the single files of entry.libraries.
const siteLibraries = "/opt/muster/lib"

// systemLibraryDir matches the directories in which an image has its own C library and others that it cannot do without.
var systemLibraryDir = regexp.MustCompile(`^(/usr(/local)?)?(/lib(64)?(/[^/]+-linux-[^/]+)?)?$`)

func checkLibrary(pattern string) error {
	if _, err := path.Match(pattern, ""); err != nil || !path.IsAbs(pattern) || strings.ContainsAny(pattern, ":$\n") {
		return fmt.Errorf("entry.libraries has %q: it must be an absolute path or glob pattern, without variables", pattern)
	}
	if systemLibraryDir.MatchString(strings.TrimSuffix(path.Clean(pattern), "/")) {
		return fmt.Errorf("entry.libraries has %q, which would hide the image's own libraries: name files in it, such as %s",
			pattern, path.Join(pattern, "libfabric.so*"))
	}
	return nil
}

// addLibraries adds what a pattern of entry.libraries matches. A directory keeps its path, so that the links, plug-ins
// and run paths in it keep working.
func (e *Entry) addLibraries(pattern string) {
	for _, match := range thisNode.glob([]string{"/"}, []string{pattern}) {
		entries, err := os.ReadDir(match)
		if err != nil {
			if usableLibrary(match) {
				e.addLibrary(match, siteLibraries)
			}
			continue
		}
		if systemLibraryDir.MatchString(match) {
			continue
		}
		e.addOptional(match, match, true)
		for _, entry := range entries {
			if file := path.Join(match, entry.Name()); strings.Contains(entry.Name(), ".so") && usableLibrary(file) {
				e.Drivers.Libraries = append(e.Drivers.Libraries, file)
			}
		}
	}
}

// addLibrary mounts a file of the host in dir, and has the dynamic linker find it there.
func (e *Entry) addLibrary(file, dir string) {
	if target := path.Join(dir, path.Base(file)); e.addOptional(file, target, true) {
		e.Drivers.Libraries = append(e.Drivers.Libraries, target)
	}
}

// usableLibrary rejects directories, dangling links, and the 32-bit libraries that drivers install under the same names.
func usableLibrary(file string) bool {
	if st, err := os.Stat(file); err != nil || !st.Mode().IsRegular() {
		return false
	}
	f, err := os.Open(file)
	if err != nil {
		return false
	}
	defer f.Close()
	var ident [5]byte
	_, _ = io.ReadFull(f, ident[:])
	return string(ident[:]) != "\x7fELF\x01"
}

// libraryPath returns LD_LIBRARY_PATH with the directories of e's libraries, or "" if it needs no change. The linker cache
// has the libraries, but that variable's directories are searched first, and may hold stubs or the image's own versions.
func (e Entry) libraryPath(image []string) string {
	own, set := runtime.LookupEnv(image, "LD_LIBRARY_PATH")
	var added []string
	for _, file := range e.Drivers.Libraries {
		if dir := path.Dir(file); !slices.Contains(added, dir) && !slices.Contains(strings.Split(own, ":"), dir) {
			added = append(added, dir)
		}
	}
	if !set || len(added) == 0 {
		return ""
	}
	return strings.TrimSuffix(strings.Join(added, ":")+":"+own, ":")
}
