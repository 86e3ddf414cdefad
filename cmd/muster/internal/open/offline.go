package open

import (
	"context"
	"strings"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
)

// fromApptainersCache opens an image that this node has never used, while its registry is unavailable. It uses the version that the
// wrapper last resolved for the name on any node. If Apptainer's cache lacks a layer of that version, it returns the error passed as
// cause.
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
