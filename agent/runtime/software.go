package runtime

import (
	"cmp"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"unicode"

	"github.com/muster-hpc/muster/internal/hostpath"
)

const (
	maxScriptBytes      = 64 << 10
	maxProgramsSearched = 100  // words of the command
	maxCodeSearched     = 1000 // files for each directory
)

var (
	codeExtensions   = []string{".py", ".sh", ".R", ".jl", ".pl", ".pm", ".rb", ".js", ".lua", ".jar", ".so"}
	configExtensions = []string{".toml", ".yaml", ".yml"}
	// Most programs write to these, so they stay the user's unless the command names code in them.
	userStateDirs = []string{".cache", ".config", ".local"}
)

// isUserState reports whether a path leads through one of userStateDirs.
func isUserState(file string) bool {
	return slices.ContainsFunc(split(file), func(name string) bool { return slices.Contains(userStateDirs, name) })
}

// neededSoftware selects those of files, the image's entries in the directory on which host is mounted, that a command
// with the given paths needs. Entries without code are left out, because their names may be meant for results.
func (s *stage) neededSoftware(paths, files []string, host *os.File) []string {
	files = slices.DeleteFunc(slices.Clone(files), func(file string) bool {
		if userHas(host, path.Base(file)) {
			return true
		}
		isNamedConfig := slices.Contains(paths, file) && slices.Contains(configExtensions, path.Ext(file)) && path.Base(file)[0] != '.'
		return s.imageMode(file).IsRegular() && !s.isCode(file) && !isNamedConfig
	})
	isNamed := func(file string) bool {
		return slices.ContainsFunc(paths, func(p string) bool {
			if !hostpath.Contains(file, p) {
				return false
			}
			return s.imageMode(p).IsRegular() || (path.Base(p) == "bin" || !strings.Contains(p+"/", "/.cache/")) && s.hasCode(p)
		})
	}
	mayBeDependency := func(file string) bool { return !slices.Contains(userStateDirs, path.Base(file)) && s.hasCode(file) }
	if !slices.ContainsFunc(files, isNamed) {
		return nil
	}
	return slices.DeleteFunc(files, func(file string) bool { return !isNamed(file) && !mayBeDependency(file) })
}

// namedPaths returns what may be paths in the command, its variables and the image's scripts that it starts with.
// A text that names jobDir may change to it.
func (s *stage) namedPaths(jobDir string) []string {
	c := s.command
	home := cmp.Or(Getenv(c.Env, "HOME"), jobDir)
	pathsIn := func(text string) (paths []string) {
		words := shellWords(text, home)
		mayChange := slices.Contains(words, jobDir)
		for _, word := range words {
			if path.IsAbs(word) {
				paths = append(paths, word)
				continue
			}
			paths = append(paths, path.Join("/", c.Dir, word))
			if mayChange {
				paths = append(paths, path.Join(jobDir, word))
			}
		}
		return paths
	}
	line := strings.Replace(strings.Join(c.Args, "\n"), loader, "", 1)
	paths, words := pathsIn(line), shellWords(line, home)
	for _, word := range words[:min(len(words), maxProgramsSearched)] {
		if program, err := s.find(word, s.spec.Workdir, cmp.Or(Getenv(c.Env, "PATH"), DefaultPath)); err == nil {
			paths = append(paths, program, s.resolveLinks(program))
		}
	}
	scripts := slices.Clone(paths)
	if dir := Getenv(c.Env, ScriptsVariable); dir != "" {
		files, _ := listBeneath(s.tree, dir) // the command cannot read them either
		scripts = append(scripts, files...)
	}
	for _, script := range scripts {
		paths = append(paths, pathsIn(s.scriptText(script))...)
	}
	return slices.Concat(paths, shellWords(strings.Join(c.Env, " "), home), []string{s.spec.Workdir})
}

// resolveLinks returns the path of a file of the image without symbolic links.
func (s *stage) resolveLinks(file string) string {
	f, err := beneath(s.tree, file, missingFails)
	if err != nil {
		return file
	}
	defer f.Close()
	resolved, _ := os.Readlink(proc(f))
	top, _ := filepath.EvalSymlinks(s.tree)
	return strings.TrimPrefix(resolved, top)
}

// shellWords splits text, without its comment lines, wherever a path may end. It expands only the home directory.
func shellWords(text, home string) (words []string) {
	separates := func(r rune) bool { return unicode.IsSpace(r) || strings.ContainsRune(":=;,&|<>(){}'\"`\\", r) }
	for line := range strings.Lines(strings.NewReplacer(`"$HOME"`, "~", `"${HOME}"`, "~", "$HOME", "~", "${HOME}", "~", ":-", " ", "#!", " ").Replace(text)) {
		if strings.HasPrefix(strings.TrimSpace(line), "#") {
			continue
		}
		for word := range strings.FieldsFuncSeq(line, separates) {
			if rest, ok := strings.CutPrefix(word, "~/"); ok {
				word = path.Join(home, rest)
			}
			words = append(words, path.Clean(word))
		}
	}
	return words
}

// scriptText returns the start of a script of the image, or "" for any other file.
func (s *stage) scriptText(file string) string {
	if path.Ext(file) != ".sh" {
		if s.imageMode(file)&0o111 == 0 {
			return ""
		}
		if magic, _ := readBeneath(s.tree, file, 2); string(magic) != "#!" {
			return ""
		}
	}
	text, _ := readBeneath(s.tree, file, maxScriptBytes)
	return string(text)
}

// hasCode reports whether a directory of the image has a program, a source file or its configuration near the top.
func (s *stage) hasCode(dir string) bool {
	queue := []string{dir}
	for i := 0; i < min(len(queue), maxCodeSearched); i++ {
		file := queue[i]
		switch mode := s.imageMode(file); {
		case mode.IsDir() && path.Base(file) != ".git":
			below, _ := listBeneath(s.tree, file) // an unreadable directory has nothing to use
			queue = append(queue, below...)
		case s.isCode(file), slices.Contains(configExtensions, path.Ext(file)):
			return true
		}
	}
	return false
}

// isCode reports whether a file of the image is a program or a source file. Dot files never are, because a placeholder
// for .bash_profile would affect logins.
func (s *stage) isCode(file string) bool {
	mode := s.imageMode(file)
	return mode.IsRegular() && !strings.HasPrefix(path.Base(file), ".") && (mode&0o111 != 0 || slices.Contains(codeExtensions, path.Ext(file)))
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
