package transfer

import (
	"context"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/resolve"
	"github.com/muster-hpc/muster/agent/origin"
)

// openRepository opens the job's image, which is pinned to the resolver's digest.
func (s *Session) openRepository(q resolve.Request) (origin.Repository, error) {
	if q.File() != "" {
		return s.openFile(q)
	}
	return s.svc.Repository(s.Plan.Spec.Image, q.Secret)
}

// openFile opens the version of the job's image file that the resolver read, until the session ends.
func (s *Session) openFile(q resolve.Request) (origin.Repository, error) {
	file, err := q.OpenFile(origin.FileOptions{Identify: true, Resolved: func(ctx context.Context) (origin.Image, error) {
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
	if err != nil {
		return nil, err
	}
	context.AfterFunc(s.ctx, func() { _ = file.Close() })
	return file, nil
}
