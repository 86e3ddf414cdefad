package open

import (
	"context"
	"strings"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
)

// fromApptainersCache is the fallback for when the registry is unavailable and this node has never used the image. It opens the version
// that the Apptainer wrapper last resolved for name, on any node. If Apptainer's cache lacks a layer of that version, fromApptainersCache
// returns the cause parameter as its error.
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
