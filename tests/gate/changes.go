package main

import (
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// affectedSince returns those of packages whose tests can be affected by the commits and uncommitted changes since revision.
func affectedSince(revision string, packages []goPackage) ([]goPackage, error) {
	tracked, err := output("git", "diff", "-z", "--name-only", "--no-renames", "--merge-base", revision, "--")
	if err != nil {
		return nil, err
	}
	untracked, err := output("git", "ls-files", "-z", "--others", "--exclude-standard")
	if err != nil {
		return nil, err
	}
	all, err := listPackages("./...")
	if err != nil {
		return nil, err
	}
	files := strings.FieldsFunc(string(tracked)+string(untracked), func(r rune) bool { return r == 0 })
	names := affected(all, files)
	return slices.DeleteFunc(packages, func(p goPackage) bool { return !slices.Contains(names, p.name()) }), nil
}

// affected returns the names of the packages whose tests can be affected by changes to files.
func affected(all []goPackage, files []string) (names []string) {
	c := changes{packages: map[string]goPackage{}, code: map[string]bool{}, tests: map[string]bool{}}
	for _, p := range all {
		c.packages[p.name()] = p
	}
	for _, file := range files {
		c.add(file)
		c.tests["tests/arrows"] = true // it checks every file's imports
	}
	product := slices.ContainsFunc(all, func(p goPackage) bool { return !p.isTestCode() && c.reach(p.ImportPath) })
	for _, p := range all {
		imported := slices.ContainsFunc(slices.Concat([]string{p.ImportPath}, p.TestImports, p.XTestImports), c.reach)
		if c.unknown || c.tests[p.name()] || imported || product && stageOf(p.name()).wholeProgram {
			names = append(names, p.name())
		}
	}
	return names
}

func (p goPackage) isTestCode() bool { return strings.HasPrefix(p.name(), "tests/") }

// changes records, by package name, what a set of changed files touches.
type changes struct {
	packages map[string]goPackage
	code     map[string]bool // true: the package or one of its imports changed; false: neither did; absent: not known yet
	tests    map[string]bool // only the package's own tests changed
	unknown  bool            // a file changed that any test may read
}

func (c *changes) add(file string) {
	dir, extension := path.Dir(file), path.Ext(file)
	_, inPackage := c.packages[dir]
	switch {
	case inPackage && strings.HasSuffix(file, "_test.go"):
		c.tests[dir] = true
	case inPackage && (extension == ".go" || extension == ".s"):
		c.code[dir] = true
	case strings.HasPrefix(file, "docs/") || dir == "." && extension == ".md":
		for name, p := range c.packages {
			if mentionsDocs(p.Dir, p.testFiles()) {
				c.tests[name] = true
			}
			if p.isTestCode() && mentionsDocs(p.Dir, p.GoFiles) {
				c.code[name] = true
			}
		}
	default:
		c.unknown = true
	}
}

// reach reports whether the changes touch a package or anything that it imports.
func (c *changes) reach(importPath string) bool {
	name, ours := strings.CutPrefix(importPath, module)
	if _, known := c.code[name]; ours && !known {
		c.code[name] = slices.ContainsFunc(c.packages[name].Imports, c.reach)
	}
	return ours && c.code[name]
}

// docsPath matches the end or a part of a string literal that names a page or its directory.
var docsPath = regexp.MustCompile(`\.(md|svg)"|["/]docs/?"`)

// mentionsDocs reports whether one of a directory's Go files may read the documentation.
func mentionsDocs(dir string, files []string) bool {
	return slices.ContainsFunc(files, func(file string) bool {
		text, err := os.ReadFile(filepath.Join(dir, file))
		return err != nil || docsPath.Match(text)
	})
}
