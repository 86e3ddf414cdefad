package main

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/open/jobswarm"
	"github.com/muster-hpc/muster/cmd/muster/internal/tools/cache"
	"github.com/muster-hpc/muster/cmd/muster/internal/userindex"
	"github.com/muster-hpc/muster/cmd/muster/internal/wrapper"
	"github.com/muster-hpc/muster/internal/cachedimage"
	"github.com/muster-hpc/muster/ztoc"
)

func (a *app) cacheCommand() *cobra.Command {
	c := &cobra.Command{Use: "cache", Short: "manage the local cache: ls, clean, gc, rm, pin, unpin"}
	c.AddCommand(a.cacheLs(), a.cacheClean(), a.cacheGC(), a.cacheRm(), a.cachePin(), a.cacheUnpin())
	return c
}

func (a *app) cacheLs() (c *cobra.Command) {
	c = &cobra.Command{
		Use:     "ls",
		Aliases: []string{"list"},
		Short:   "list cached images, least recently used first",
		Args:    arguments(cobra.NoArgs),
		RunE: a.withStore(func(st *store.Store, args []string) (err error) {
			l := cache.Listing{Dir: st.Dir(), InMemory: st.FS().Memory, Indexes: a.ownIndexes()}
			if l.Images, err = st.List(); err != nil {
				return err
			}
			if l.Usage, err = st.Usage(); err != nil {
				return err
			}
			l.Usage.Quota = cmp.Or(a.agentsQuota(c.Context(), st.Dir()), l.Usage.Quota)
			jobRecords, _ := jobswarm.HistoryDir() // empty without a home directory
			l.FindPlaces(jobRecords, c.Flags().Changed("store-dir") || c.Flags().Changed("config"), wrapper.ConversionDirs()...)
			return a.result(l, l.Print)
		}),
	}
	a.jsonFlag(c)
	return c
}

// agentsQuota returns the quota of a cache if the node's agent uses it, and otherwise 0. An agent's default quota grows for its jobs.
func (a *app) agentsQuota(ctx context.Context, dir string) int64 {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	s, err := a.control.Status(ctx, control.StatusRequest{Job: "none"})
	if err != nil || s.Store.Dir != dir {
		return 0
	}
	return s.Store.Quota
}

func (a *app) cacheGC() *cobra.Command {
	var target Size
	var grace time.Duration
	c := &cobra.Command{
		Use:   "gc",
		Short: "remove temporary and unreferenced files, and enforce the quota",
		Args:  arguments(cobra.NoArgs),
		RunE:  a.withStore(func(st *store.Store, _ []string) error { return a.trimCache(st, int64(target), grace) }),
	}
	c.Flags().Var(&target, "target", "evict the least recently used data down to this size; by default, or with 0, the quota")
	c.Flags().DurationVar(&grace, "grace", store.DefaultGrace, "keep unreferenced files for this long after their last use")
	a.jsonFlag(c)
	return c
}

func (a *app) cacheClean() *cobra.Command {
	c := &cobra.Command{
		Use:   "clean",
		Short: "empty the cache, except for what is pinned or in use",
		Long: `Empties this node's cache, except for what is pinned or in use. It also removes the indexes and
startup profiles that are kept for your other nodes. Images that you have started through Apptainer
are in Apptainer's cache, which 'apptainer cache clean' empties.`,
		Args: arguments(cobra.NoArgs),
		RunE: a.withStore(func(st *store.Store, _ []string) error {
			if err := a.trimCache(st, 1, store.DefaultGrace); err != nil {
				return err
			}
			return cache.ForgetEvicted(st)
		}),
	}
	c.Flags().BoolP("force", "f", false, "has no effect, because muster never asks for confirmation")
	a.jsonFlag(c)
	return c
}

// trimCache evicts data down to target bytes, or to the quota if target is 0, and prints what that has freed.
func (a *app) trimCache(st *store.Store, target int64, grace time.Duration) error {
	used := func() int64 { return st.Used() + cache.DiskUsage(wrapper.ConversionDirs()) }
	before := used()
	wrapper.DropLeftovers(st)
	dropped := max(0, before-used())
	// Pass a grace period of at least 1 ns, because GC treats 0 as a request for the default.
	r, err := st.GC(store.GCOptions{Target: target, Grace: max(grace, 1), Manual: true})
	if err != nil {
		return err
	}
	r.Freed += dropped
	for _, dir := range a.opener().UserIndexes() {
		freed, err := dir.Trim(min(userindex.Limit, cmp.Or(target, userindex.Limit)))
		if err != nil {
			a.warn(err.Error())
		}
		r.Freed += freed
	}
	out := struct {
		Temp  int   `json:"temporary_files"`
		Files int   `json:"files"`
		Freed int64 `json:"freed"`
		Used  int64 `json:"used"`
	}{r.Temp, r.Files, r.Freed, r.Used}
	return a.result(out, func(w io.Writer) {
		fmt.Fprintf(w, "%s freed: %d files, %d of them temporary; %s used\n", megabytes(r.Freed), r.Files+r.Temp, r.Temp, megabytes(r.Used))
	})
}

func (a *app) cachePin() *cobra.Command {
	return &cobra.Command{
		Use:   "pin IMAGE…",
		Short: "protect images from eviction, including data fetched later",
		Args:  arguments(cobra.MinimumNArgs(1)),
		RunE: a.withStore(func(st *store.Store, args []string) error {
			return eachImage(st, args, func(im store.Image) error {
				blobs := make([]ztoc.Digest, len(im.Blobs))
				for i, b := range im.Blobs {
					blobs[i] = b.Digest
				}
				return st.Pin(im.Key, blobs)
			})
		}),
	}
}

func (a *app) cacheUnpin() *cobra.Command {
	return &cobra.Command{
		Use:   "unpin IMAGE…",
		Short: "allow images to be evicted again",
		Args:  arguments(cobra.MinimumNArgs(1)),
		RunE: a.withStore(func(st *store.Store, args []string) error {
			return eachImage(st, args, func(im store.Image) error { return st.Unpin(im.Key) })
		}),
	}
}

// withStore makes a command that works on the open cache.
func (a *app) withStore(run func(st *store.Store, args []string) error) func(*cobra.Command, []string) error {
	return func(_ *cobra.Command, args []string) error {
		st, err := a.cfg.OpenStore()
		if err != nil {
			return err
		}
		defer st.Close()
		return run(st, args)
	}
}

// ownIndexes lists the images that have indexes or startup profiles in the user's index directories.
func (a *app) ownIndexes() (all []userindex.Image) {
	for _, dir := range a.opener().UserIndexes() {
		images, err := dir.List()
		if err != nil {
			a.warn(err.Error())
		}
		all = append(all, images...)
	}
	return all
}

func notCached(st *store.Store, name string) error {
	return &coded{exitNoImage, fmt.Errorf("%s is not in the cache %s: 'muster cache ls' lists the cached images", name, st.Dir())}
}

// eachImage calls f for the recorded images that names mean, and ends with the first error.
func eachImage(st *store.Store, names []string, f func(store.Image) error) error {
	images, err := st.Images()
	if err != nil {
		return err
	}
	for _, name := range names {
		found := cachedimage.Find(images, name)
		if len(found) == 0 {
			return notCached(st, name)
		}
		for _, im := range found {
			if err := f(im); err != nil {
				return fmt.Errorf("%s: %w", name, err)
			}
		}
	}
	return nil
}
