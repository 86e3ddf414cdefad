package jobswarm

import (
	"io/fs"
	"os"
	"path/filepath"
)

// jobFile returns a path that all nodes of a job see. It is removed with the job's records.
func jobFile(job, name, extension string) (string, error) {
	root, err := HistoryDir()
	return filepath.Join(root, shortKey(job), shortKey(name)+extension), err
}

// createLink creates a jobFile unless it exists. Creating a symbolic link is atomic on every file system.
func createLink(link, text string) error {
	if _, err := os.Lstat(link); err == nil {
		return fs.ErrExist
	}
	dir := filepath.Dir(link)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	if err := os.Symlink(text, link); err != nil {
		return err
	}
	prune(filepath.Dir(dir), dir)
	return nil
}
