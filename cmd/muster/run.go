package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"

	"github.com/spf13/cobra"

	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/cmd/muster/internal/container"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/lifecycle"
	"github.com/muster-hpc/muster/cmd/muster/internal/procs"
)

func (a *app) runCommand() *cobra.Command {
	var r container.Request
	c := a.containerCommand(&r, 1)
	c.Use = "run [flags] IMAGE [COMMAND [ARG…]]"
	c.Short = "run an image in isolation, fetching what it reads while it runs"
	c.Long = `Mounts IMAGE, runs COMMAND (by default the image's own) in it, and cleans up. The exit
code is the command's, 128 + N if signal N killed it, 125 if muster failed, 126 if the
command cannot be executed and 127 if it is not found.

IMAGE is a Docker reference (debian:12, ghcr.io/org/app@sha256:…), an OCI layout
(oci:/path[:tag]), an image file or a sandbox (./dir). ENV, ENTRYPOINT, CMD and WORKDIR act as in Docker.
A tag means what its registry says now. --pull=missing starts a cached version without asking,
and --pull=never fails if there is none.

The command sees the image, a minimal /dev, and the host's processes, network,
/dev/shm, /sys (read-only), /etc/resolv.conf and /etc/hosts. The image is read-only, except
for its temporary and cache directories. Use --bind for home and scratch directories.

The command stays in your process group, with your terminal and open file descriptors.
Processes that it leaves in the background keep running, and keep the image mounted.

With --entry, and for an image that Apptainer has built, the command gets your files and
environment, as under 'muster exec'. --dialect docker isolates such an image like any other.

For root, the image's USER and file owners apply, and --pid is implied. Other users run the
command as themselves, own every file and gain no privileges. With --user 0 they appear as root.

Under mpiexec, srun, flux run or torchrun, the command is a rank: it gets the launcher's
environment variables, and the ranks on a node share one mount of the image and the PID
and user namespaces.`
	c.Flags().StringVar(&r.Entrypoint, "entrypoint", "", "override the image's entrypoint; an empty value removes it")
	c.Flags().BoolVar(&r.UseEntry, "entry", false, "give the command your files and environment, and the node's devices, as 'muster exec' does")
	return c
}

// containerCommand returns a command with the flags that run and exec share, which fill r. It needs minArgs arguments.
func (a *app) containerCommand(r *container.Request, minArgs int) *cobra.Command {
	var f imageFlags
	var shared sharedFlag
	c := &cobra.Command{
		Args: func(cmd *cobra.Command, args []string) error {
			if err := refuseImageAsVariable(r.Env); err != nil {
				return failedRun(err)
			}
			return failedRun(arguments(cobra.MinimumNArgs(minArgs))(cmd, args))
		},
		RunE: func(cmd *cobra.Command, args []string) error {
			r.Image, r.Args, r.HasEntrypoint = args[0], args[1:], cmd.Flags().Changed("entrypoint")
			r.Shared = shared.parse(cmd, a.notes())
			return failedRun(a.run(cmd.Context(), *r, f))
		},
	}
	// What comes after IMAGE belongs to the command.
	c.Flags().SetInterspersed(false)
	c.SetFlagErrorFunc(func(_ *cobra.Command, err error) error { return failedRun(usage(suggestFlag(err, foreignRunFlags))) })
	f.add(c)
	shared.add(c)
	fl := c.Flags()
	fl.StringArrayVarP(&r.Binds, "bind", "b", nil, "bind-mount host files or directories: SRC[:DST[:FLAGS]],…")
	fl.StringArrayVarP(&r.Env, "env", "e", nil, "set an environment variable: NAME=VALUE, or NAME or a pattern like 'APP_*' to pass yours")
	fl.StringVarP(&r.Workdir, "workdir", "w", "", "working directory in the container")
	fl.StringVarP(&r.User, "user", "u", "", "USER[:GROUP] to run as, by name or ID (ordinary users: only 0, to appear as root)")
	fl.StringVar(&r.App, "app", "", "use this application of a SIF: its environment and its runscript")
	fl.StringVar(&r.Dialect, "dialect", "", "docker isolates a SIF, or with exec or --entry withholds your variables; apptainer acts like --entry")
	fl.StringVar(&r.GPUs, "gpus", "", "GPUs to add: all, a count, or device=ID[,ID…] with indexes, UUIDs or CDI names")
	fl.BoolVar(&r.NoRank, "no-rank", false, "run in isolation even under mpiexec, srun or flux run (not for MPI programs)")
	fl.BoolVar(&r.PrivatePIDs, "pid", false, "give the command a private PID namespace")
	fl.BoolVar(&r.Writable, "writable", false, "allow writes to the image, which are discarded at the end")
	fl.StringVar(&r.Save, "save", "", "allow writes to the image, and save the result as this squashfs file")
	fl.BoolVar(&r.ReadOnly, "read-only", false, "keep the image read-only, as it is by default")
	fl.StringVarP(&r.TTY, "tty", "t", "auto", "allocate a second terminal: true, false, or auto (if the command cannot share yours)")
	fl.Lookup("tty").NoOptDefVal = "true"
	fl.StringVar(&r.Report, "report", "", "write a JSON report of how the image was opened and what was fetched to this file")
	fl.StringVar(&r.SELinux, "selinux-context", "", "SELinux context of the image's files")
	fl.String("runtime", "", "same as --run-runtime, which has no effect")
	markAdvanced(c, "app", "dialect", "no-rank", "read-only", "report", "runtime", "selinux-context")
	c.PreRun = func(cmd *cobra.Command, _ []string) {
		if r, _ := cmd.Flags().GetString("runtime"); r != "" {
			a.cfg.Run.Runtime = r
		}
	}
	return c
}

// failedRun gives what muster itself did wrong the code 125, so that it is not taken for the command's.
func failedRun(err error) error {
	var command *runtime.CommandError
	switch {
	case err == nil || errors.Is(err, errSaid):
		return err
	case errors.As(err, &command):
		return &coded{command.Code, err}
	}
	return &coded{exitRunFailed, err}
}

func (a *app) run(ctx context.Context, r container.Request, f imageFlags) error {
	if err := config.CheckRuntime(a.cfg.Run.Runtime); err != nil {
		return usagef("--runtime %v", err)
	}
	if file, err := os.Stat(a.configFile); err == nil && file.Mode()&(fs.ModeNamedPipe|fs.ModeSocket) != 0 {
		return usagef("--config is a pipe, but the image's server has to read it again: give a file")
	}
	r.WritableSize, r.Entry = int64(a.cfg.Run.WritableSize), a.cfg.Entry
	r.HandOver, r.Notes = a.handOver, a.notes()
	r.OpenSettings = fmt.Sprint(f, a.cfg.Store.Dir)
	r.Open = func(ctx context.Context) (*lifecycle.Image, error) {
		procs.Restore(procs.All)
		f.barOnly = true
		if r.Save != "" { // a saved file outlives any correction of an index, and needs every byte
			f.verified = true
			return a.openImage(ctx, nil, r.Image, f, r.Args)
		}
		return a.openImage(ctx, new(launch.Current()), r.Image, f, r.Args)
	}
	code, err := container.Run(ctx, r)
	if errors.Is(err, container.ErrReported) {
		return finished(exitRunFailed)
	}
	if err != nil {
		return err
	}
	return finished(code)
}
