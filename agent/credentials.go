package agent

import (
	"context"
	"maps"
	"slices"

	"github.com/muster-hpc/muster/agent/internal/resolve"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/peer"
)

// accessToken gets a token with which this node can read the job's layers from nodes outside the job.
func (j *job) accessToken(ctx context.Context, outside peer.Host) []byte {
	img := j.loadedImage(ctx)
	if img == nil {
		return nil
	}
	return j.a.resolver.Authorize(ctx, j.request(), *img, outside)
}

// loadedImage returns the image, or nil. A job that has only just begun loads it first, which also tells the catalog.
func (j *job) loadedImage(ctx context.Context) *origin.Image {
	if j.image.Load() == nil {
		_, _ = j.loadImage(ctx) // the stage reports the error
	}
	return j.image.Load()
}

// secretsFor returns the credentials with which this node has staged or prestaged an image (name@digest).
func (a *Agent) secretsFor(ctx context.Context, ref origin.Reference) (list []map[string]string) {
	add := func(secret map[string]string) {
		if len(secret) > 0 && !slices.ContainsFunc(list, func(s map[string]string) bool { return maps.Equal(s, secret) }) {
			list = append(list, secret)
		}
	}
	for _, j := range a.allJobs() {
		if manifest, _ := j.resolved(); manifest == ref.Digest && resolve.Pins(ref.String(), j.request().Image) {
			j.loadedImage(ctx)
			add(j.request().Secret)
		}
	}
	prestaged, _ := a.prestaged.Get(ref.Name())
	add(prestaged)
	return list
}
