package runtime

import (
	"cmp"
	"os"
	"path"
	"slices"
	"strings"
	"unicode"
)

const (
	maxScriptBytes  = 64 << 10
	maxCodeSearched = 1000 // files for each directory
)

var (
	codeExtensions = []string{".py", ".sh", ".R", ".jl", ".pl", ".pm", ".rb", ".js", ".lua", ".jar", ".so", ".toml", ".yaml", ".yml"}
	// Most programs write to these, so they stay the user's unless the command names code in them.
	userStateDirs = []string{".cache", ".config", ".local"}
)

// neededSoftware selects those of files, the image's entries in dir, that the command needs although host is mounted on
// dir. Directories without code are left out, because they may be meant for results.
func (s *stage) neededSoftware(dir string, files []string, host *os.File) []string {
	paths := s.namedPaths(cmp.Or(Getenv(s.command.Env, "HOME"), dir))
	isNamed := func(file string) bool {
		return slices.ContainsFunc(paths, func(p string) bool {
			switch {
			case !covered(p, []string{file}):
				return false
			case userHas(host, path.Base(file)):
				return path.Base(p) == "bin" && !userHas(host, strings.TrimPrefix(p, dir+"/")) && s.hasCode(p)
			}
			return s.imageMode(p).IsRegular() || (path.Base(p) == "bin" || path.Base(file) != ".cache") && s.hasCode(p)
		})
	}
	mayBeDependency := func(file string) bool {
		name := path.Base(file)
		switch {
		case userHas(host, name) || slices.Contains(userStateDirs, name):
			return false
		case s.imageMode(file).IsRegular():
			return !strings.HasPrefix(name, ".") // a placeholder for .bash_profile would affect logins
		}
		return s.hasCode(file)
	}
	if !slices.ContainsFunc(files, isNamed) {
		return nil
	}
	return slices.DeleteFunc(files, func(file string) bool { return !isNamed(file) && !mayBeDependency(file) })
}

// namedPaths returns what may be paths in the command, its variables and the image's scripts that it starts with.
func (s *stage) namedPaths(home string) []string {
	c := s.command
	pathsIn := func(text string) []string {
		paths := shellWords(text, home)
		for i, word := range paths {
			if !path.IsAbs(word) {
				paths[i] = path.Join("/", c.Dir, word)
			}
		}
		return paths
	}
	paths := pathsIn(strings.Replace(strings.Join(c.Args, "\n"), loader, "", 1))
	scripts := slices.Clone(paths)
	if program, err := s.find(c.Args[0], s.spec.Workdir, cmp.Or(Getenv(c.Env, "PATH"), DefaultPath)); err == nil {
		scripts = append(scripts, program)
	}
	if dir := Getenv(c.Env, ScriptsVariable); dir != "" {
		files, _ := listBeneath(s.tree, dir) // the command cannot read them either
		scripts = append(scripts, files...)
	}
	for _, script := range scripts {
		paths = append(paths, pathsIn(s.scriptText(script))...)
	}
	return slices.Concat(paths, shellWords(strings.Join(c.Env, " "), home), []string{s.spec.Workdir})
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
		case !mode.IsRegular() || strings.HasPrefix(path.Base(file), "."):
		case mode&0o111 != 0 || slices.Contains(codeExtensions, path.Ext(file)):
			return true
		}
	}
	return false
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
