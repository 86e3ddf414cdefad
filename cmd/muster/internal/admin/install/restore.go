package install

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
)

// A revision is what Restore needs to revert one edit of a configuration file.
type revision struct {
	path     string
	was, is  string
	existed  bool
	mode     fs.FileMode
	uid, gid int
}

// revisionOf describes a file that is about to get the given text.
func revisionOf(path, text string) (*revision, error) {
	if target, err := filepath.EvalSymlinks(path); err == nil {
		path = target
	}
	was, err := ReadOptional(path)
	r := &revision{path: path, was: was, is: text}
	if st, err := os.Stat(path); err == nil {
		owner := st.Sys().(*syscall.Stat_t)
		r.existed, r.mode, r.uid, r.gid = true, st.Mode().Perm(), int(owner.Uid), int(owner.Gid)
	}
	return r, err
}

func (r *revision) revert() error {
	now, err := ReadOptional(r.path)
	switch {
	case err != nil:
		return err
	case now != r.is:
		return fmt.Errorf("%s was not restored, because it has changed again", r.path)
	case !r.existed:
		return os.Remove(r.path)
	}
	return writeAtomic(r.path, r.was, r.mode, r.uid, r.gid)
}

// removeConfig removes a configuration file so that Restore can bring it back.
func (c *Change) removeConfig(path string) error {
	r, err := revisionOf(path, "")
	if err != nil || !r.existed {
		return errors.Join(err, c.Remove(path)) // a dangling link
	}
	if err := c.Remove(path); err != nil {
		return err
	}
	if r.path == path && !c.DryRun {
		c.Files[len(c.Files)-1].revision = r
	}
	return nil
}

// Restore reverts the edits of configuration files among files, which is a part of a Change's, and returns cause with
// what it did. Hooks and launchers stay: a daemon may already have read the configuration that names them.
func Restore(files []File, cause error) error {
	var paths []string
	for i, f := range slices.Backward(files) {
		if f.revision == nil {
			continue
		}
		if err := f.revision.revert(); err != nil {
			cause = fmt.Errorf("%w; %w", cause, err)
			continue
		}
		files[i].Action, files[i].revision, paths = unchanged, nil, append(paths, f.Path)
	}
	if paths == nil {
		return cause
	}
	return fmt.Errorf("%w; restored %s", cause, strings.Join(paths, " and "))
}

// checked calls edit, and restores the configuration if that fails, or if check passed before but no longer does.
func (c *Change) checked(check, edit func() error) error {
	if c.DryRun {
		return edit()
	}
	first, before := len(c.Files), check()
	if err := edit(); err != nil {
		return Restore(c.Files[first:], err)
	}
	if !slices.ContainsFunc(c.Files[first:], func(f File) bool { return f.revision != nil }) {
		return nil
	}
	switch err := check(); {
	case err != nil && before == nil:
		return Restore(c.Files[first:], fmt.Errorf("the scheduler rejects the new configuration: %w", err))
	case err != nil:
		c.Note("the configuration could not be checked, because this failed before the change too: %v", err)
	}
	return nil
}
