package host

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/google/renameio/v2"
)

type file struct {
	path    string
	mode    fs.FileMode
	content io.ReadSeeker
}

// previous is where the replaced version of the file stays until the change is committed or reverted.
func (f file) previous() string { return f.path + ".previous" }

// A fileSet is replaced as a whole or not at all.
type fileSet []file

// write replaces the files that differ. changed is also true after an earlier write that was interrupted.
func (s fileSet) write() (changed bool, err error) {
	for _, f := range s {
		if !f.current() {
			if err := f.replace(); err != nil {
				return changed, err
			}
			changed = true
		} else if _, err := os.Lstat(f.previous()); err == nil {
			changed = true
		}
	}
	return changed, nil
}

func (f file) current() bool {
	installed, err := os.Open(f.path)
	if err != nil {
		return false
	}
	defer installed.Close()
	have, want := sha256.New(), sha256.New()
	_, err = io.Copy(have, installed)
	return err == nil && f.copyTo(want) == nil && bytes.Equal(have.Sum(nil), want.Sum(nil))
}

func (f file) copyTo(w io.Writer) error {
	if _, err := f.content.Seek(0, io.SeekStart); err != nil {
		return err
	}
	_, err := io.Copy(w, f.content)
	return err
}

func (f file) replace() error {
	dir := filepath.Dir(f.path)
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	// A link that exists already is the last version known to work.
	if err := os.Link(f.path, f.previous()); err != nil && !errors.Is(err, fs.ErrExist) && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	pending, err := renameio.NewPendingFile(f.path, renameio.WithTempDir(dir), renameio.WithStaticPermissions(f.mode))
	if err != nil {
		return err
	}
	defer pending.Cleanup()
	if err := f.copyTo(pending); err != nil {
		return err
	}
	return pending.CloseAtomicallyReplace()
}

func (s fileSet) revert() (err error) {
	for _, f := range s {
		if e := os.Rename(f.previous(), f.path); !errors.Is(e, fs.ErrNotExist) {
			err = errors.Join(err, e)
		}
	}
	return errors.Join(err, s.commit()) // renaming one link of a file to another leaves both
}

func (s fileSet) commit() (err error) {
	for _, f := range s {
		err = errors.Join(err, removeFiles(f.previous()))
	}
	return err
}

// removeFiles deletes those of the files that exist.
func removeFiles(paths ...string) error {
	for _, path := range paths {
		if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return nil
}
