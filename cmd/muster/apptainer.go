package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/render"
	"github.com/muster-hpc/muster/cmd/muster/internal/open/jobswarm"
	"github.com/muster-hpc/muster/cmd/muster/internal/wrapper"
	"github.com/muster-hpc/muster/internal/hostpath"
)

func (a *app) activateCommand() *cobra.Command {
	var dir, shellName string
	var modulefile bool
	c := &cobra.Command{
		Use:   "activate",
		Short: "speed up apptainer and singularity in this shell and its jobs",
		Long: `Prints shell commands that put muster in front of apptainer and singularity:

  ` + wrapper.Bourne.Usage() + `     # bash, zsh and other Bourne shells
  ` + wrapper.Csh.Usage() + `      # csh and tcsh
  ` + wrapper.Fish.Usage() + `      # fish

Both still run the real program, and use its cache. New images are converted faster, or start before they are converted,
and the nodes of a job share one download. Whatever muster cannot speed up goes to the real program unchanged.

Set ` + wrapper.SwitchVariable + `=off to bypass muster for a command, or ` + wrapper.SwitchVariable + `=verbose to see what it does.`,
		Args: arguments(cobra.NoArgs),
		RunE: func(*cobra.Command, []string) error {
			return a.activate(dir, shellName, modulefile)
		},
	}
	c.Flags().StringVar(&shellName, "shell", "", "syntax to print: sh, csh or fish (default: that of the calling shell, or of the output file's extension)")
	c.Flags().StringVar(&dir, "dir", "", "directory for the links to muster, visible on all nodes (default: ~/.local/share/muster/bin)")
	c.Flags().BoolVar(&modulefile, "modulefile", false, "print a module file for Lmod and Environment Modules instead")
	return c
}

func (a *app) activate(dir, shellName string, modulefile bool) error {
	shell, known := wrapper.ParseShell(shellName)
	if shellName == "" {
		shell = wrapper.DetectShell()
	} else if !known {
		return usagef("--shell is %.40q; it must be sh, csh or fish", shellName)
	}
	dir, err := a.writeLinks(dir)
	if err != nil {
		return err
	}
	for _, other := range []wrapper.Shell{wrapper.Csh, wrapper.Fish} {
		// Write the scripts for all shells now. If dir is site-wide, its users lack the permission to create them later.
		_, _ = other.Activate(dir)
	}
	if modulefile {
		_, err := io.WriteString(a.out, wrapper.Modulefile(dir))
		return err
	}
	text, err := shell.Activate(dir)
	if err != nil {
		return usage(err)
	}
	if _, err := io.WriteString(a.out, text); err != nil {
		return err
	}
	switch {
	case !render.IsTerminal(a.err):
	case render.IsTerminal(a.out):
		fmt.Fprintf(a.notes(), "muster: nothing is activated until the shell runs these commands: %s\n", shell.Usage())
	case !wrapper.HasEffect():
		fmt.Fprintln(a.notes(), "muster: nothing is activated, because PATH has neither apptainer nor singularity; add one, and activate muster again")
	}
	return nil
}

// writeLinks makes the wrapper's links in dir, or in the user's default directory, and returns its absolute path.
func (a *app) writeLinks(dir string) (string, error) {
	if dir == "" {
		home, err := os.UserHomeDir()
		if err != nil {
			return "", usagef("%w: give a directory with --dir", err)
		}
		dir = filepath.Join(cmp.Or(os.Getenv("XDG_DATA_HOME"), filepath.Join(home, ".local", "share")), "muster", "bin")
		if _, err := jobswarm.Secret(); err != nil { // the home directory may be read-only on compute nodes
			a.warn(fmt.Sprintf("the nodes of a job cannot share a pull: %v", err))
		}
	} else if os.Getenv("HOME") != "/root" { // nodes do not share that
		_, _ = jobswarm.Secret() // an account that installs the links for others may have no home directory
	}
	dir, err := hostpath.Abs(dir)
	if err != nil {
		return "", err
	}
	self, err := os.Executable()
	if err != nil {
		return "", err
	}
	if err := wrapper.WriteLinks(dir, self); err != nil {
		return "", usage(err)
	}
	return dir, nil
}

func (a *app) pullCommand() *cobra.Command {
	var platform string
	var force bool
	c := &cobra.Command{
		Use:   "pull IMAGE [FILE]",
		Short: "convert an image to a SIF file, on all cores",
		Long: `Writes IMAGE to FILE as a compressed SIF, which Apptainer and Singularity run without muster. Unless root writes
it, root owns all of its files. FILE is NAME_TAG.sif by default. Apptainer's order, FILE docker://IMAGE, works too.`,
		Args: arguments(cobra.RangeArgs(1, 2)),
		RunE: func(cmd *cobra.Command, args []string) error {
			ref, file := pullArguments(args)
			info, err := os.Lstat(file)
			switch {
			case errors.Is(err, fs.ErrNotExist):
			case err != nil:
				return usage(err)
			case !info.Mode().IsRegular():
				return usagef("%s is not a regular file", file)
			case !force:
				return usagef("%s exists; --force replaces it", file)
			}
			return a.pull(cmd.Context(), ref, file, platform, force)
		},
	}
	c.Flags().StringVar(&platform, "platform", "", "platform of the image, such as linux/arm64; default this machine's")
	c.Flags().BoolVarP(&force, "force", "F", false, "replace FILE if it exists")
	return c
}

func pullArguments(args []string) (ref, file string) {
	switch {
	case len(args) == 1:
		return args[0], wrapper.DefaultFileName(args[0])
	case strings.Contains(args[1], "://"):
		return args[1], args[0]
	}
	return args[0], args[1]
}

func (a *app) pull(ctx context.Context, ref, file, platform string, replace bool) error {
	o := wrapper.SIFOptions()
	o.Platform = platform
	err := a.writeSIF(ctx, ref, file, replace, o)
	if errors.Is(err, unix.EDQUOT) || errors.Is(err, store.ErrNoSpace) { // a disk quota may have no room for the spool
		o.Export, o.Progress = false, new(image.Progress)
		return a.writeSIF(ctx, ref, file, replace, o)
	}
	return err
}

func (a *app) writeSIF(ctx context.Context, ref, file string, replace bool, o image.Options) error {
	defer render.Opening(a.notes(), ref, o.Progress.Snapshot)()
	opener := a.opener()
	opener.Pulls = true
	img, err := opener.Open(ctx, nil, ref, o)
	if err != nil {
		return err
	}
	defer img.Close()
	switch err := wrapper.WriteSIF(ctx, img.Image, file, replace); {
	case errors.Is(err, wrapper.ErrTargetAppeared):
		return usagef("%w; --force replaces it", err)
	case err != nil:
		return fmt.Errorf("%s: %w", ref, err)
	}
	return nil
}

// logToCache redirects standard error to the log of mounts, and returns the previous one. If the cache is unusable, opening the image
// reports that.
func (a *app) logToCache() (previous io.Writer) {
	previous = io.Discard
	if fd, err := unix.FcntlInt(uintptr(unix.Stderr), unix.F_DUPFD_CLOEXEC, 0); err == nil {
		previous = os.NewFile(uintptr(fd), "standard error")
	}
	st, err := a.cfg.OpenStore()
	if err != nil {
		return previous
	}
	defer st.Close()
	if log, err := mountLog(st.Dir()); err == nil {
		_ = unix.Dup3(int(log.Fd()), unix.Stderr, 0)
		_ = log.Close()
	}
	return previous
}

// serveViewCommand is started by the wrapper.
func (a *app) serveViewCommand() *cobra.Command {
	return &cobra.Command{
		Use: wrapper.ServeCommand + " VIEW LOOKUP", Hidden: true, Args: arguments(cobra.ExactArgs(2)),
		RunE: func(cmd *cobra.Command, args []string) error {
			task := a.logToCache()
			return wrapper.Serve(cmd.Context(), a.opener(), args, presentation(false), task)
		},
	}
}

// convertCommand is started by the wrapper.
func (a *app) convertCommand() *cobra.Command {
	return &cobra.Command{
		Use: wrapper.ConvertCommand + " CONVERSION", Hidden: true, Args: arguments(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			return wrapper.Convert(cmd.Context(), a.opener(), args[0], a.notes())
		},
	}
}
