package main

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/userindex"
	"github.com/muster-hpc/muster/report"
	"github.com/muster-hpc/muster/ztoc"
)

// updateIndexRemedies looks up each image once, however many tasks of an array have used it.
func (a *app) updateIndexRemedies(ctx context.Context, all []*report.Report) {
	remedies := map[string]string{}
	for _, r := range all {
		for i, d := range r.Delays {
			if !advisesIndex(d) {
				continue
			}
			key := d.Remedy + r.Digest
			if remedies[key] == "" {
				a.updateIndexRemedy(ctx, r)
				remedies[key] = r.Delays[i].Remedy
			}
			r.Delays[i].Remedy = remedies[key]
		}
	}
}

func advisesIndex(d report.Delay) bool { return strings.HasPrefix(d.Remedy, "run 'muster index push") }

// updateIndexRemedy corrects a report's advice to publish an index, because the job may already have published the index.
func (a *app) updateIndexRemedy(ctx context.Context, r *report.Report) {
	i := slices.IndexFunc(r.Delays, advisesIndex)
	ref, err := origin.ParseReference(r.Image)
	if i < 0 || err != nil || r.Digest == "" {
		return
	}
	ref, location := ref.WithDigest(ztoc.Digest(r.Digest)), a.cfg.Index.Location
	switch {
	case location != "" && a.isInLocation(ctx, ref):
		r.Delays[i].Remedy = fmt.Sprintf("none is needed: the index is in %s now, so later jobs start before the download ends", location)
	case location != "":
		r.Delays[i].Remedy = fmt.Sprintf("run 'muster index push --to-location %s' once, because no index of it was found in %s", r.Image, location)
	case a.hasOwnIndex(ctx, ref):
		r.Delays[i].Remedy = fmt.Sprintf("your own commands without an agent now have the index; for other users, and for starts through an agent, "+
			"%s, or set index.location", report.PushIndex(r.Image))
	}
}

// isInLocation reports whether index.location has the image's index.
func (a *app) isInLocation(ctx context.Context, ref origin.Reference) bool {
	ctx, cancel := origin.Optional(ctx)
	defer cancel()
	img, err := a.resolveForIndex(ctx, ref)
	if err != nil {
		return false
	}
	listed, _ := a.opener().SiteIndex(ctx, img)
	return listed != nil
}

// hasOwnIndex reports whether the user's directories have the image's index. They may have only its manifests.
func (a *app) hasOwnIndex(ctx context.Context, ref origin.Reference) bool {
	if !slices.ContainsFunc(a.ownIndexes(), func(im userindex.Image) bool { return im.Digest == ref.Digest }) {
		return false
	}
	ctx, cancel := origin.Optional(ctx)
	defer cancel()
	img, err := a.resolveForIndex(ctx, ref)
	return err == nil && a.opener().OwnIndex(ctx, img) != nil
}

// resolveForIndex gets the manifest that the lookup of an index needs.
func (a *app) resolveForIndex(ctx context.Context, ref origin.Reference) (origin.Image, error) {
	repo, err := a.repository(ref.String())
	if err != nil {
		return origin.Image{}, err
	}
	return repo.Resolve(ctx, "")
}
