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
	location := a.cfg.Index.Location
	switch {
	case location != "" && a.isInLocation(ctx, ref.WithDigest(ztoc.Digest(r.Digest))):
		r.Delays[i].Remedy = fmt.Sprintf("none is needed: the index is in %s now, so later jobs start before the download ends", location)
	case location != "":
		r.Delays[i].Remedy = fmt.Sprintf("run 'muster index push --to-location %s' once, because no index of it was found in %s", r.Image, location)
	case slices.ContainsFunc(a.ownIndexes(), func(im userindex.Image) bool { return string(im.Digest) == r.Digest }):
		r.Delays[i].Remedy = fmt.Sprintf("none is needed for your own commands, which have kept the index; for other users and for a "+
			"scheduler's jobs with an image, run 'muster index push %s' once, or set index.location", r.Image)
	}
}

// isInLocation reports whether index.location has the image's index. The lookup needs the image's manifest, but waits only briefly for
// the registry.
func (a *app) isInLocation(ctx context.Context, ref origin.Reference) bool {
	ctx, cancel := origin.Optional(ctx)
	defer cancel()
	repo, err := a.repository(ref.String())
	if err != nil {
		return false
	}
	img, err := repo.Resolve(ctx, "")
	if err != nil {
		return false
	}
	listed, _ := a.opener().SiteIndex(ctx, img)
	return listed != nil
}
