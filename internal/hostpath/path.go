// Package hostpath resolves and compares paths on the node. It also identifies file system types and file versions.
//
// filepath.Abs, Clean and Join are unsafe for paths from users. They simplify "link/.." to ".", whereas the kernel follows the symbolic
// link first and may reach a different directory.
//
// This package's Join and Contains access no files, so their results do not depend on the user or the node. The other functions follow
// symbolic links with the permissions of the calling process.
package hostpath

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// Join returns path if it is absolute, and otherwise appends it to dir. It removes "." and repeated slashes, but leaves
// ".." for the kernel to resolve. If dir is empty, a relative path stays relative.
func Join(dir, path string) string {
	if dir != "" && !filepath.IsAbs(path) {
		path = dir + "/" + path
	}
	names := slices.DeleteFunc(strings.Split(path, "/"), func(name string) bool { return name == "" || name == "." })
	if filepath.IsAbs(path) {
		return "/" + strings.Join(names, "/")
	}
	return strings.Join(names, "/")
}

// Abs returns a clean, absolute path to the file that the kernel would open. It resolves symbolic links, including links in $PWD, only if
// they change the meaning of a later "..". If the directory before a ".." does not exist, Abs cleans the path lexically.
func Abs(path string) (string, error) {
	if !filepath.IsAbs(path) {
		dir, err := os.Getwd()
		if err != nil {
			return "", err
		}
		path = Join(dir, path)
	}
	last := strings.LastIndex(path+"/", "/../")
	if last < 0 {
		return filepath.Clean(path), nil
	}
	dir, rest := path[:last+len("/..")], path[last+len("/.."):]
	resolved, err := filepath.EvalSymlinks(dir)
	shortened, _ := filepath.EvalSymlinks(filepath.Clean(dir))
	// Leave symbolic links unresolved if resolving them fails, or if removing ".." lexically leads to the same directory.
	if err != nil || resolved == shortened {
		return filepath.Clean(path), nil
	}
	return filepath.Join(resolved, rest), nil
}

// Real returns an absolute path like Abs, and also resolves all symbolic links in the part of the path that exists. It returns a
// relative path unchanged if the working directory is unknown.
func Real(path string) string {
	abs, err := Abs(path)
	if err != nil {
		return path
	}
	if resolved, err := filepath.EvalSymlinks(abs); err == nil {
		return resolved
	}
	parent := filepath.Dir(abs)
	if parent == abs {
		return abs
	}
	return filepath.Join(Real(parent), filepath.Base(abs))
}

// Contains reports whether path is dir or below it, by their text alone. Both must be clean and absolute. An empty dir
// contains nothing.
func Contains(dir, path string) bool {
	return dir != "" && strings.HasPrefix(path+"/", strings.TrimSuffix(dir, "/")+"/")
}

// AnyContains reports whether Contains is true for one of dirs.
func AnyContains(dirs []string, path string) bool {
	return slices.ContainsFunc(dirs, func(dir string) bool { return Contains(dir, path) })
}

// ContainsReal reports whether path is dir or below it, after resolving symbolic links in both. They need not be clean or absolute.
func ContainsReal(dir, path string) bool { return dir != "" && Contains(Real(dir), Real(path)) }
