package runtime

import (
	"debug/elf"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/runtime/internal/ldcache"
	"github.com/muster-hpc/muster/internal/hostpath"
)

// pmiDependencyDir holds the mount points for the PMI library's dependencies. It is a tmpfs, so that they do not remain in a saved
// container as empty files named like libraries.
const pmiDependencyDir = "/run/muster-pmi"

// glibcLibrary matches the file names of the C library's components, which must all come from the image.
var glibcLibrary = regexp.MustCompile(`^(ld-linux.*|ld64|lib(c|m|dl|rt|pthread|resolv|util))\.so`)

// defaultLibraryDirs lists where the dynamic linkers of common distributions look for a library that is not in their cache.
var defaultLibraryDirs = []string{
	"/lib", "/lib64", "/lib/x86_64-linux-gnu", "/lib/aarch64-linux-gnu",
	"/usr/lib", "/usr/lib64", "/usr/lib/x86_64-linux-gnu", "/usr/lib/aarch64-linux-gnu",
}

// installPMI makes the host's PMI library loadable by the same path in the container. Unlike driver libraries, this library and its
// dependencies never replace the image's libraries, because they are installed for every task but few tasks use them.
func (s *stage) installPMI(library string) error {
	if !filepath.IsAbs(library) {
		return nil
	}
	s.reveal(library)
	if !s.hasContent(library) && !s.isInBind(library) {
		if err := s.bindLibrary(library, library); err != nil {
			return err
		}
	}
	cache, err := readBeneath(s.root, linkerCache, maxLinkerCache)
	if err != nil && !errors.Is(err, fs.ErrNotExist) { // an image need not have a linker cache
		return err
	}
	cached := ldcache.Files(cache)
	// Leave a linker cache of an unknown format alone, because replacing it would hide the image's own libraries.
	if len(cache) > 0 && len(cached) == 0 {
		return nil
	}
	missing := slices.DeleteFunc(dependencies(library), func(file string) bool {
		return slices.ContainsFunc(libraryCandidates(filepath.Base(file), nil, cached), s.hasContent)
	})
	if len(missing) == 0 || s.isInBind(pmiDependencyDir) {
		return nil
	}
	if err := s.placeBind(Bind{Target: pmiDependencyDir, Tmpfs: true}, nil); err != nil {
		return err
	}
	var mounted []string
	for _, file := range missing {
		target := filepath.Join(pmiDependencyDir, filepath.Base(file))
		if err := s.bindLibrary(file, target); err != nil {
			return err
		}
		mounted = append(mounted, target)
	}
	return s.replaceFile(linkerCache, ldcache.Add(cache, mounted))
}

func (s *stage) bindLibrary(file, target string) error {
	src, err := os.Open(file)
	if err != nil {
		return err
	}
	defer src.Close()
	return s.placeBind(Bind{Source: file, Target: target, ReadOnly: true}, src)
}

// isInBind reports whether a mount point at path would be created in a directory of the host.
func (s *stage) isInBind(path string) bool {
	return slices.ContainsFunc(s.spec.Binds, func(b Bind) bool { return !b.Tmpfs && hostpath.Contains(b.Target, path) })
}

// hasContent reports whether the container has a non-empty file at path. An empty file may be a mount point left by an earlier step.
func (s *stage) hasContent(path string) bool {
	f, err := beneath(s.root, path, missingFails)
	if err != nil {
		return false
	}
	defer f.Close()
	st, err := f.Stat()
	return err == nil && st.Size() > 0
}

// dependencies returns the host's files that a library needs, directly or not, except for the C library.
func dependencies(library string) []string {
	// Ignore the error: without the linker cache, the default directories are still searched.
	cache, _ := os.ReadFile(linkerCache)
	cached := ldcache.Files(cache)
	exists := func(path string) bool {
		_, err := os.Stat(path)
		return err == nil
	}
	files, seen := []string{library}, map[string]bool{}
	for i := 0; i < len(files); i++ {
		needed, runPath := readDynamicSection(files[i])
		for _, name := range needed {
			if seen[name] || glibcLibrary.MatchString(name) {
				continue
			}
			candidates := libraryCandidates(name, runPath, cached)
			if found := slices.IndexFunc(candidates, exists); found >= 0 {
				files, seen[name] = append(files, candidates[found]), true
			}
		}
	}
	return files[1:]
}

// libraryCandidates returns the paths at which the dynamic linker looks for a library, in search order.
func libraryCandidates(name string, runPath, cached []string) (paths []string) {
	for _, dir := range runPath {
		paths = append(paths, filepath.Join(dir, name))
	}
	for _, file := range cached {
		if filepath.Base(file) == name {
			paths = append(paths, file)
		}
	}
	for _, dir := range defaultLibraryDirs {
		paths = append(paths, filepath.Join(dir, name))
	}
	return paths
}

// readDynamicSection returns a library's direct dependencies and its run path. It returns nothing if the file is not a library.
func readDynamicSection(file string) (needed, runPath []string) {
	defer func() { _ = recover() }() // debug/elf may panic on a malformed file
	f, err := elf.Open(file)
	if err != nil {
		return nil, nil
	}
	defer f.Close()
	origin := strings.NewReplacer("$ORIGIN", filepath.Dir(file), "${ORIGIN}", filepath.Dir(file))
	for _, tag := range []elf.DynTag{elf.DT_RUNPATH, elf.DT_RPATH} {
		lists, _ := f.DynString(tag)
		for _, list := range lists {
			runPath = append(runPath, filepath.SplitList(origin.Replace(list))...)
		}
	}
	needed, _ = f.ImportedLibraries()
	return needed, runPath
}
