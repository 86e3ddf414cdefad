package transfer

import (
	"context"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/resolve"
	"github.com/muster-hpc/muster/agent/origin"
)

// openFile opens the version of the job's image file that the resolver read.
func (s *Session) openFile(q resolve.Request) (origin.Repository, error) {
	return q.OpenFile(origin.FileOptions{Resolved: func(ctx context.Context) (origin.Image, error) {
		// The caller may occupy the request slot that the metadata is waiting for.
		ctx, cancel := context.WithTimeout(ctx, s.node.Timeout)
		defer cancel()
		b, err := s.Metadata(ctx, 0)
		if err != nil {
			return origin.Image{}, err
		}
		ref, err := origin.ParseReference(s.Plan.Spec.Image)
		if err != nil {
			return origin.Image{}, err
		}
		return image.DecodeImage(b, ref, q.Platform)
	}})
}
