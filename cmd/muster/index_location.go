package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/image"
)

func (a *app) requireIndexLocation() error {
	if a.cfg.Index.Location == "" {
		return usagef("index.location is not set; give a directory or REGISTRY/REPOSITORY with --index-location or MUSTER_INDEX_LOCATION")
	}
	return nil
}

// pushToLocation is 'index push --to-location'.
func (a *app) pushToLocation(ctx context.Context, name string, f indexFlags) error {
	if f.v2Tag != "" || f.plain || f.minLayer != 0 || f.sociSpan != 0 {
		return usagef("--to-location writes no SOCI index; leave out --soci-v2-tag, --plain-soci, --min-layer and --soci-span-size")
	}
	if err := a.requireIndexLocation(); err != nil {
		return err
	}
	// Check for write permission first, so that the command fails before it downloads the image.
	if dir := a.cfg.Index.Location; filepath.IsAbs(dir) && errors.Is(unix.Access(dir, unix.W_OK), unix.EACCES) {
		return fmt.Errorf("writing to %s: %w", dir, &fs.PathError{Op: "access", Path: dir, Err: unix.EACCES})
	}
	f.verified = true
	img, err := a.openImage(ctx, nil, name, f.imageFlags, nil)
	if err != nil {
		return err
	}
	defer img.Close()
	img.UpdateProfile(ctx)
	x, err := img.PushToLocation(ctx)
	if errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT) {
		return fmt.Errorf("%w; make room there, for example with 'muster index prune'", err)
	}
	if err != nil {
		return fmt.Errorf("writing to %s: %w", a.cfg.Index.Location, err)
	}
	return a.result(madeIndex{name, x, true}, func(w io.Writer) {
		printIndexLayers(w, x.Layers)
		what := "the index"
		if !slices.ContainsFunc(x.Layers, func(l image.IndexLayer) bool { return l.Packed > 0 }) {
			what = "only the startup profile"
		} else if x.Profile > 0 {
			what = "the index and the startup profile"
		}
		fmt.Fprintf(w, "wrote %s of %s to %s\n", what, name, a.cfg.Index.Location)
	})
}

func (a *app) indexPrune() *cobra.Command {
	var age time.Duration
	c := &cobra.Command{
		Use:   "prune",
		Short: "remove old indexes and startup profiles from index.location",
		Long: `Remove the entries of index.location that were written longer ago than --older-than. Agents and commands
write an image's entries again when they next have to download and index it.`,
		Args: arguments(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if age < 0 {
				return usagef("--older-than must not be negative")
			}
			if err := a.requireIndexLocation(); err != nil {
				return err
			}
			location, err := a.opener().IndexLocation()
			if err != nil {
				return err
			}
			before := time.Now().Add(-age)
			// An age of 0 prunes everything. Move the cutoff into the future to include files written by nodes whose clocks are ahead.
			if age == 0 {
				before = before.AddDate(100, 0, 0)
			}
			removed, err := location.Prune(cmd.Context(), before)
			if err != nil {
				return fmt.Errorf("pruning %s, after removing %d entries: %w", a.cfg.Index.Location, removed, err)
			}
			return a.result(map[string]int{"removed": removed}, func(w io.Writer) {
				fmt.Fprintf(w, "entries removed from %s: %d\n", a.cfg.Index.Location, removed)
			})
		},
	}
	c.Flags().DurationVar(&age, "older-than", 90*24*time.Hour, "remove entries of at least this age")
	a.jsonFlag(c)
	return c
}
