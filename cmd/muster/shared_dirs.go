package main

import (
	"context"
	"fmt"
	"io"
	"strings"
	"sync"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/cmd/muster/internal/container"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/shareddirs"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/lifecycle"
	"github.com/muster-hpc/muster/cmd/muster/internal/open"
	"github.com/muster-hpc/muster/internal/hostpath"
)

// sharedFlag is --shared-dirs.
type sharedFlag struct{ values []string }

func (f *sharedFlag) add(c *cobra.Command) {
	c.Flags().StringArrayVar(&f.values, "shared-dirs", nil,
		"directories for muster to serve on their own paths: DIR[:DIR…], read-only unless written cache=DIR; default $"+shareddirs.Variable)
}

func (f *sharedFlag) parse(cmd *cobra.Command, notes io.Writer) container.Shared {
	shared := container.ParseShared(f.values, notes)
	cmd.Root().PersistentFlags().VisitAll(func(flag *pflag.Flag) {
		if !flag.Changed {
			return
		}
		value := flag.Value.String()
		if _, isList := flag.Value.(pflag.SliceValue); isList {
			value = strings.TrimSuffix(strings.TrimPrefix(value, "["), "]")
		}
		shared.ServerFlags = append(shared.ServerFlags, "--"+flag.Name+"="+value)
	})
	return shared
}

// serveSharedCommand is started by container.Shared.Enter.
func (a *app) serveSharedCommand() *cobra.Command {
	return &cobra.Command{
		Use: container.ServeSharedCommand + " DIR…", Hidden: true, Args: arguments(cobra.MinimumNArgs(1)),
		RunE: func(_ *cobra.Command, dirs []string) error {
			task := sync.OnceValue(a.logToCache) // not before the server has detached, so that it inherits the task's standard error
			return container.ServeShared(dirs, func(ctx context.Context, dir shareddirs.Dir) (*lifecycle.Image, error) {
				return a.openShared(ctx, dir, task())
			})
		},
	}
}

// openShared refuses a directory if caching it could make the program fail.
func (a *app) openShared(ctx context.Context, dir shareddirs.Dir, task io.Writer) (*lifecycle.Image, error) {
	st, err := a.cfg.OpenStore()
	if err != nil {
		return nil, err
	}
	defer st.Close()
	if hostpath.ContainsReal(dir.Real, st.Dir()) {
		return nil, fmt.Errorf("it contains the cache %s", st.Dir())
	}
	name, err := dir.Image()
	if err != nil {
		return nil, err
	}
	opener := a.opener()
	opener.Notify = open.PrintTo(task)
	img, err := opener.Open(ctx, new(launch.Current()), name, image.Options{Presentation: presentation(false)})
	if err != nil {
		return nil, err
	}
	if st.FS().Memory && !img.Uncached() {
		_ = img.Close()
		return nil, fmt.Errorf("the cache %s is in memory, which would count against the job's limit", st.Dir())
	}
	return img, nil
}
