package main

import (
	"errors"
	"io"
	"os"
	"path/filepath"

	"github.com/google/renameio/v2"
)

// writeFile writes a file whole or not at all: under another name first. What is there and is no plain file, such as /dev/null, /dev/stdout or a
// pipe, stays and is written to: root would put a file in its place, for every program of the host.
func writeFile(name string, write func(io.Writer) error) error {
	if st, err := os.Lstat(name); err == nil && !st.Mode().IsRegular() {
		f, err := os.OpenFile(name, os.O_WRONLY|os.O_TRUNC, 0)
		if err != nil {
			return usage(err)
		}
		return errors.Join(write(f), f.Close())
	}
	f, err := renameio.NewPendingFile(name, renameio.WithTempDir(filepath.Dir(name)), renameio.WithStaticPermissions(0o644))
	if err != nil {
		return usagef("%s: %v", name, errors.Unwrap(err))
	}
	defer f.Cleanup()
	if err := write(f); err != nil {
		return err
	}
	return f.CloseAtomicallyReplace()
}
