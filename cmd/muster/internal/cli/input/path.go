package input

import (
	"os"
	"path/filepath"
	"strings"
)

// Abs is filepath.Abs for a path that a user has typed. After a symbolic link, ".." leads to the parent of the link's
// target, as it does for the kernel. That includes the links in $PWD.
func Abs(path string) (string, error) {
	if !filepath.IsAbs(path) {
		dir, err := os.Getwd()
		if err != nil {
			return "", err
		}
		path = dir + "/" + path
	}
	last := strings.LastIndex(path+"/", "/../")
	if last < 0 {
		return filepath.Clean(path), nil
	}
	dir, rest := path[:last+len("/..")], path[last+len("/.."):]
	resolved, err := filepath.EvalSymlinks(dir)
	shortened, _ := filepath.EvalSymlinks(filepath.Clean(dir))
	if err != nil || resolved == shortened { // keep the path as typed if it names the same directory
		return filepath.Clean(path), nil
	}
	return filepath.Join(resolved, rest), nil
}
