package agent

import (
	"context"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/internal/await"
	"github.com/muster-hpc/muster/agent/internal/source/filecache"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
)

// awaitDirectoryMount keeps one file that has changed from failing a directory that need only be mounted.
func (j *job) awaitDirectoryMount(ctx context.Context) {
	if j.request().Ready == control.Mounted && await.Chan(ctx, j.loaded) == nil && j.image.Load().IsDirectory() {
		_, _ = j.until(ctx, control.HostState.Done)
	}
}

// directSource returns where a lease reads an image's layers while there is no agent.
func directSource(img origin.Image, lo LeaseOptions, st *store.Store) (fetch.Origin, error) {
	direct, err := lo.Direct(img)
	if file, ok := direct.(*origin.File); !ok || file.Configured() {
		return direct, err
	}
	resolved := func(context.Context) (origin.Image, error) { return img, nil }
	return origin.OpenFile(img.Ref, origin.FileOptions{Identify: true, Resolved: resolved, History: filecache.Cache{Store: st}}), nil
}
