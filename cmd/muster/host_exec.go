package main

import (
	"errors"
	"io/fs"
	"os"
	"os/exec"
	"os/signal"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/shareddirs"
	"github.com/muster-hpc/muster/internal/jobenv"
)

func (a *app) hostExecCommand() *cobra.Command {
	var flag sharedFlag
	c := &cobra.Command{
		Use:   "host-exec [flags] COMMAND [ARG…]",
		Short: "run a command without a container, with its shared directories served by muster",
		Long: `Runs COMMAND on this node, where it sees the directories of --shared-dirs on their own paths, read-only and
served by muster. The nodes of a job then read them about once from the shared file system:

  srun muster host-exec --shared-dirs /shared/llama python serve.py /shared/llama

A directory that is written as cache=DIR stays writable, and muster serves only its large files.
If muster cannot serve a directory, it prints a warning, and COMMAND reads the original.

COMMAND replaces muster, so its exit code, signals and open files are its own. Ignored signals other than SIGHUP and
SIGINT are reset to their defaults. The exit code is 126 if COMMAND cannot be executed, and 127 if it is not found.
Without root it runs in a user namespace, where setuid programs gain no privileges.`,
		Args: arguments(cobra.MinimumNArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			shared := flag.parse(cmd, a.notes())
			if err := shared.Enter(cmd.Context(), func([]shareddirs.Dir) error { return nil }); err != nil {
				return err
			}
			if _, inherited := os.LookupEnv(shareddirs.Variable); inherited || shared.String() != "" {
				_ = os.Setenv(shareddirs.Variable, shared.String()) // a path has no NUL
			}
			signal.Reset() // the exec would lose one that was caught, and undo nohup
			if err := cmd.Context().Err(); err != nil {
				return err
			}
			return replaceProcess(args, append(jobenv.Original(), shared.Env(os.Environ())...))
		},
	}
	c.Flags().SetInterspersed(false)
	flag.add(c)
	return c
}

// replaceProcess replaces this process as a shell's exec does.
func replaceProcess(args, env []string) error {
	path, err := exec.LookPath(args[0])
	if err == nil || errors.Is(err, exec.ErrDot) {
		err = runtime.Exec(path, args, env)
	}
	if errors.Is(err, unix.ENOEXEC) { // a script without #!
		err = runtime.Exec("/bin/sh", append([]string{"sh", path}, args[1:]...), env)
	}
	if errors.Is(err, exec.ErrNotFound) || errors.Is(err, fs.ErrNotExist) {
		return &coded{exitNoCommand, err}
	}
	return &coded{exitNotExecutable, err}
}
