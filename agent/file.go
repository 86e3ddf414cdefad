package agent

import (
	"context"
	"crypto/rand"
	"slices"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/internal/await"
	"github.com/muster-hpc/muster/agent/internal/filecache"
	"github.com/muster-hpc/muster/agent/internal/resolve"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
)

// currentRevision returns the Revision under which to stage an image file or a directory as it is now. If the job has
// it already and it has changed since, that is a new one: programs may be using the earlier mount, which stays until the
// job is unstaged.
func (a *swarm) currentRevision(ctx context.Context, q resolve.Request) string {
	jobs := slices.DeleteFunc(a.jobsOf(q.Job, int64(q.UID)), func(j *job) bool {
		staged := j.request()
		staged.Revision = q.Revision
		return staged.Leased || staged.Identity() != q.Identity()
	})
	if len(jobs) == 0 {
		return ""
	}
	latest := slices.MaxFunc(jobs, func(x, y *job) int { return x.progress.Began.Compare(y.progress.Began) })
	if img := latest.image.Load(); img == nil || isCurrent(ctx, q, *img) {
		return latest.request().Revision
	}
	return rand.Text()
}

// isCurrent reports whether the request's file is known to be the version that was resolved as img.
func isCurrent(ctx context.Context, q resolve.Request, img origin.Image) bool {
	file, err := q.OpenFile(origin.FileOptions{})
	return err == nil && file.Unchanged(ctx, img)
}

// awaitDirectoryMount keeps one file that has changed from failing a directory that need only be mounted.
func (j *job) awaitDirectoryMount(ctx context.Context) {
	if j.request().Ready == control.Mounted && await.Chan(ctx, j.loaded) == nil && j.image.Load().IsDirectory() {
		_, _ = j.until(ctx, control.HostState.Done)
	}
}

// directSource returns where a lease reads an image's layers while there is no agent.
func directSource(img origin.Image, lo LeaseOptions, st *store.Store) (fetch.Origin, error) {
	if img.Ref.File == "" {
		return lo.Direct(img)
	}
	resolved := func(context.Context) (origin.Image, error) { return img, nil }
	return origin.OpenFile(img.Ref, origin.FileOptions{Identify: true, Resolved: resolved, History: filecache.Cache{Store: st}}), nil
}
