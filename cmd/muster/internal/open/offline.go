package open

import (
	"context"
	"strings"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
)

// fromApptainersCache opens an image from Apptainer's cache when the registry is unavailable and this node has never used the image. It
// picks the version that the Apptainer wrapper most recently resolved on any node. If that version is not fully cached, the original
// registry error (cause) is returned.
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
