package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/tools/cache"
	"github.com/muster-hpc/muster/internal/errtext"
	"github.com/muster-hpc/muster/jobhooks/hostlist"
)

func (a *app) cacheRm() *cobra.Command {
	var everywhere bool
	var hosts string
	c := &cobra.Command{
		Use:   "rm IMAGE…",
		Short: "remove cached images by name, digest or digest prefix",
		Long: `Removes images from your cache on this node, which for root is the agent's.

With --cluster, every node's agent removes them, even if they are pinned. Run that as root on a node in
cluster.schedulers. The exit code is 1 if a node was not reached or still uses an image, and 3 if no node had one.
A tag means the versions that nodes know by it, or else its current one. A digest is unambiguous.
Users' own caches are not touched, and a job can fetch the image again unless policy.command refuses it.
A SIF that was converted from an image is another image, which agents know by its path.`,
		Args: arguments(cobra.MinimumNArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			nodes, err := expandHosts(hosts)
			if err != nil {
				return err
			}
			if everywhere || cmd.Flags().Changed("hosts") {
				return a.removeOnNodes(cmd.Context(), args, nodes, everywhere)
			}
			return a.withStore(a.removeHere)(cmd, args)
		},
	}
	c.Flags().BoolVar(&everywhere, "cluster", false, "remove them from every node's agent")
	c.Flags().StringVar(&hosts, "hosts", "", "remove them from the agents of these nodes, such as node[001-016]")
	a.jsonFlag(c)
	return c
}

func (a *app) removeHere(st *store.Store, args []string) error {
	done, err := cache.Remove(st, a.ownIndexes(), args)
	if notFound, ok := errors.AsType[cache.NotFoundError](err); ok {
		return notCached(st, string(notFound))
	}
	if err != nil {
		return err
	}
	return a.result(done, func(w io.Writer) {
		for _, d := range done {
			fmt.Fprintf(w, "%s (%.19s): %s freed\n", d.Image, d.Digest, megabytes(d.Freed))
		}
	})
}

func (a *app) removeOnNodes(ctx context.Context, images, nodes []string, everywhere bool) error {
	if len(nodes) == 0 && !everywhere {
		return usagef("--hosts names no node")
	}
	for i, name := range images { // the agents have another working directory
		if ref, err := origin.ParseReference(origin.PreferFile(name, "")); err == nil && ref.IsLocal() {
			images[i] = ref.String()
		}
	}
	on, off := a.powerStates(ctx) // a node that is off may keep its disk
	results, unmatched, err := a.removeByAnyName(ctx, control.RemoveRequest{Images: images, Nodes: nodes, Expected: slices.Concat(on, off)})
	if err != nil {
		return err
	}
	const removed, absent, inUse = "removed", "not cached", "still in use"
	byOutcome := map[string][]string{}
	for _, r := range results {
		outcome := absent
		switch {
		case r.Error != "" && slices.Contains(off, r.Host):
			outcome = "not reached, because it is powered down"
		case r.Error != "":
			outcome = "not reached"
		case len(r.InUse) > 0:
			outcome = inUse
		case len(r.Removed) > 0:
			outcome = removed
		}
		byOutcome[outcome] = append(byOutcome[outcome], r.Host)
	}
	asked := map[string]bool{}
	for _, r := range results {
		asked[r.Host] = true
	}
	if unknown := slices.DeleteFunc(on, func(node string) bool { return asked[node] }); len(unknown) > 0 && len(nodes) == 0 {
		fmt.Fprintf(a.err, "muster: no agent is known on Slurm's nodes %s; if they have one, repeat this with --hosts\n", hostlist.Fold(unknown))
	}
	err = a.result(results, func(w io.Writer) {
		for _, outcome := range slices.Sorted(maps.Keys(byOutcome)) {
			fmt.Fprintf(w, "%s: %s\n", outcome, hostlist.Fold(byOutcome[outcome]))
		}
	})
	switch left := len(results) - len(byOutcome[removed]) - len(byOutcome[absent]); {
	case err != nil:
		return err
	case left > 0:
		hint := ""
		if len(byOutcome[inUse]) > 0 {
			hint = " (where it is in use, 'muster status' lists its jobs and 'muster unstage' ends one)"
		}
		return fmt.Errorf("%d of %d nodes may still have the image; later, remove %s%s", left, len(results), strings.Join(withDigests(images, results), " "), hint)
	case len(byOutcome[removed]) == 0:
		return &coded{exitNoImage, errors.New("no node knows an image by that name")}
	case len(unmatched) > 0:
		fmt.Fprintf(a.err, "muster: no node knows an image as %s\n", strings.Join(unmatched, " or "))
	}
	return nil
}

// removeByAnyName repeats a removal with the current digests of the names that no node knows.
func (a *app) removeByAnyName(ctx context.Context, q control.RemoveRequest) (results []control.Removal, unmatched []string, err error) {
	isMatched := func(name string) bool {
		return slices.ContainsFunc(results, func(r control.Removal) bool { return slices.Contains(r.Matched, name) })
	}
	results, err = a.control.Remove(ctx, q)
	if err != nil {
		return nil, nil, err
	}
	unmatched = slices.DeleteFunc(slices.Clone(q.Images), isMatched)
	current := a.currentDigests(ctx, unmatched)
	if len(current) == 0 {
		return results, unmatched, nil
	}
	digests := slices.Concat(slices.Collect(maps.Values(current))...)
	slices.Sort(digests)
	q.Images = slices.Compact(digests)
	first := map[string]control.Removal{}
	for _, r := range results {
		first[r.Host] = r
	}
	results, err = a.control.Remove(ctx, q)
	for i := range results {
		r, f := &results[i], first[results[i].Host]
		r.Removed, r.InUse, r.Matched = append(f.Removed, r.Removed...), append(f.InUse, r.InUse...), append(f.Matched, r.Matched...)
		r.Error = cmp.Or(f.Error, r.Error)
	}
	return results, slices.DeleteFunc(unmatched, func(name string) bool { return slices.ContainsFunc(current[name], isMatched) }), err
}

// currentDigests briefly asks the registries what tags mean, because jobs may have named their images by other tags or by digests.
func (a *app) currentDigests(ctx context.Context, images []string) map[string][]string {
	ctx, cancel := origin.FailFast(ctx)
	defer cancel()
	digests := map[string][]string{}
	for _, name := range images {
		if !strings.ContainsAny(strings.TrimPrefix(name, "sha256:"), "/:") { // it may be a digest's prefix
			continue
		}
		repo, err := a.opener().Repository(name)
		if err != nil || repo.Reference().IsLocal() || repo.Reference().IsFile() {
			continue
		}
		switch img, err := repo.Resolve(ctx, ""); {
		case err == nil:
			digests[name] = []string{string(img.Digest), string(cmp.Or(img.IndexDigest, img.Digest))} // nodes may have other platforms
		case repo.Reference().Digest == "":
			a.warn(fmt.Sprintf("nodes may have %s under another name, because its digest is unknown (%s); remove it by its digest", name, errtext.Cause(err.Error())))
		}
	}
	return digests
}

// withDigests adds the digests that the names stood for, because the nodes that knew the names may no longer do so.
func withDigests(names []string, results []control.Removal) []string {
	all := slices.Clone(names)
	for _, r := range results {
		all = append(append(all, r.Removed...), r.InUse...)
	}
	slices.Sort(all)
	return slices.Compact(all)
}
