package main

import (
	"errors"
	"io"
	"os"
	"path/filepath"

	"github.com/google/renameio/v2"
	"github.com/spf13/cobra"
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

// checkOutputs fails if a command is told to write a page or a result over one of its arguments.
func checkOutputs(cmd *cobra.Command, args []string) error {
	for _, name := range []string{"html", "output"} {
		flag := cmd.Flags().Lookup(name)
		if flag == nil || !flag.Changed {
			continue
		}
		output, err := os.Stat(flag.Value.String())
		if err != nil || !output.Mode().IsRegular() {
			continue
		}
		for _, arg := range args {
			if input, err := os.Stat(arg); err == nil && os.SameFile(input, output) {
				return usagef("--%s would overwrite the input %s; give another name", name, arg)
			}
		}
	}
	return nil
}
