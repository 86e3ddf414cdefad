package open

import (
	"context"
	"strings"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
)

// fromApptainersCache opens an image whose registry is unavailable, and which this node has never used. It takes the version that
// the wrapper has last found for that name on any node, if Apptainer's cache has all its layers. Otherwise it returns cause.
func (p Opener) fromApptainersCache(ctx context.Context, name string, ref origin.Reference, o image.Options, cause error) (*image.Image, error) {
	if p.Confirmed || o.LastDigest != "" || o.Platform != "" {
		return nil, cause
	}
	for _, cache := range p.caches() {
		record, err := cache.Last("docker://" + strings.TrimPrefix(name, "docker://")).Record()
		if err != nil || !p.IsInApptainersCache(record.Image) {
			continue
		}
		record.Restore(o.Store, ref)
		o.LastDigest = record.Image.Digest
		return p.direct(ctx, name, ref, o)
	}
	return nil, cause
}
