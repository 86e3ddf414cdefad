package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/render"
	"github.com/muster-hpc/muster/cmd/muster/internal/container"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/open/jobswarm"
	"github.com/muster-hpc/muster/lazyfs/tree"
)

func (a *app) activateCommand() *cobra.Command {
	var dir string
	var modulefile bool
	c := &cobra.Command{
		Use:   "activate",
		Short: "speed up apptainer and singularity in this shell and its jobs",
		Long: `Prints shell commands that put muster in front of apptainer and singularity:

  eval "$(muster activate)"

Both still run the real program. Images from registries start without a conversion, 'pull' writes its SIF on all cores,
and the nodes of a job share one download. Whatever muster cannot speed up goes to the real program unchanged.

Set ` + apptainer.SwitchVariable + `=off to bypass muster for a command, or ` + apptainer.SwitchVariable + `=verbose to see what it does.`,
		Args: arguments(cobra.NoArgs),
		RunE: func(*cobra.Command, []string) error {
			dir, err := writeLinks(dir)
			if err != nil {
				return err
			}
			text := apptainer.Script(dir)
			if modulefile {
				text = apptainer.Modulefile(dir)
			}
			_, err = io.WriteString(a.out, text)
			return err
		},
	}
	c.Flags().StringVar(&dir, "dir", "", "directory for the links to muster, visible on all nodes (default: ~/.local/share/muster/bin)")
	c.Flags().BoolVar(&modulefile, "modulefile", false, "print a module file for Lmod and Environment Modules instead")
	return c
}

// writeLinks makes the wrapper's links in dir, or in the user's default directory, and returns its absolute path.
func writeLinks(dir string) (string, error) {
	if dir == "" {
		home, err := os.UserHomeDir()
		if err != nil {
			return "", usagef("%w: give a directory with --dir", err)
		}
		dir = filepath.Join(cmp.Or(os.Getenv("XDG_DATA_HOME"), filepath.Join(home, ".local", "share")), "muster", "bin")
		if _, err := jobswarm.Secret(); err != nil { // the home directory may be read-only on compute nodes
			slog.Warn("the nodes of a job cannot share a pull", "cause", err)
		}
	}
	dir, err := filepath.Abs(dir)
	if err != nil {
		return "", err
	}
	self, err := os.Executable()
	if err != nil {
		return "", err
	}
	if err := apptainer.WriteLinks(dir, self); err != nil {
		return "", usage(err)
	}
	return dir, nil
}

func (a *app) pullCommand() *cobra.Command {
	var platform string
	var force bool
	c := &cobra.Command{
		Use:   "pull IMAGE FILE",
		Short: "convert an image to a SIF file, on all cores",
		Long: `Writes IMAGE to FILE as a compressed SIF, which Apptainer and Singularity run without muster. Unless root writes
it, root owns all of its files.`,
		Args: arguments(cobra.ExactArgs(2)),
		RunE: func(cmd *cobra.Command, args []string) error {
			info, err := os.Lstat(args[1])
			switch {
			case errors.Is(err, fs.ErrNotExist):
			case err != nil:
				return usage(err)
			case !info.Mode().IsRegular():
				return usagef("%s is not a regular file", args[1])
			case !force:
				return usagef("%s exists; --force replaces it", args[1])
			}
			return a.pull(cmd.Context(), args[0], args[1], platform)
		},
	}
	c.Flags().StringVar(&platform, "platform", "", "platform of the image, such as linux/arm64; default this machine's")
	c.Flags().BoolVarP(&force, "force", "F", false, "replace FILE if it exists")
	return c
}

func (a *app) pull(ctx context.Context, ref, file, platform string) error {
	progress := new(image.Progress)
	defer render.Opening(a.notes(), ref, progress.Snapshot)()
	img, err := a.opener().Open(ctx, nil, ref, image.Options{
		Platform: platform, Apptainer: true, Verified: true, Progress: progress,
		Presentation: tree.Presentation{User: os.Geteuid() != 0, NoOwners: true},
	})
	if err != nil {
		return err
	}
	defer img.Close()
	if img.Offline { // a file outlives the outage, and nothing in it would show that its tag was not checked
		return fmt.Errorf("%s: %w, and the cached image may be outdated", ref, origin.ErrUnreachable)
	}
	if err := apptainer.WriteSIF(ctx, img.Image, file); err != nil {
		return fmt.Errorf("%s: %w", ref, err)
	}
	return nil
}

// logToCache redirects standard error to the log of mounts. If the cache is unusable, opening the image reports that.
func (a *app) logToCache() {
	st, err := a.cfg.OpenStore()
	if err != nil {
		return
	}
	defer st.Close()
	if log, err := mountLog(st.Dir()); err == nil {
		_ = unix.Dup3(int(log.Fd()), unix.Stderr, 0)
		_ = log.Close()
	}
}

// serveViewCommand is started by the wrapper.
func (a *app) serveViewCommand() *cobra.Command {
	var name string
	c := &cobra.Command{
		Use: apptainer.ServeCommand + " IMAGE", Hidden: true, Args: arguments(cobra.ExactArgs(1)),
		RunE: func(_ *cobra.Command, args []string) error {
			ref := args[0]
			a.logToCache()
			return container.ServeView(container.Request{Image: ref, Open: func(ctx context.Context) (*image.Image, io.Closer, error) {
				img, err := a.opener().Open(ctx, new(launch.Current()), ref, image.Options{
					Apptainer: strings.HasPrefix(ref, "docker://"), AnyCommand: true, Presentation: presentation(false),
				})
				if err != nil {
					return nil, nil, err
				}
				return img.Image, img, nil
			}}, name)
		},
	}
	c.Flags().StringVar(&name, "name", "image", "name of the mount point")
	return c
}
