package resolve

import (
	"context"

	"github.com/muster-hpc/muster/agent/internal/swarm/catalog"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/stopwatch"
	"github.com/muster-hpc/muster/ztoc"
)

// An untimedSearch pauses originWait while it queries peers, so that reports do not blame the registry for a slow peer.
type untimedSearch struct {
	*catalog.Search
	originWait *stopwatch.Stopwatch
}

func (s untimedSearch) Image(ctx context.Context, ref origin.Reference) (origin.Image, bool) {
	s.originWait.Stop()
	defer s.originWait.Start()
	return s.Search.Image(ctx, ref)
}

func (s untimedSearch) SmallLayer(ctx context.Context, d ztoc.Digest) []byte {
	s.originWait.Stop()
	defer s.originWait.Start()
	return s.Search.SmallLayer(ctx, d)
}

func (s untimedSearch) Indexes(ctx context.Context, img origin.Image, layers []origin.Descriptor) [][]byte {
	s.originWait.Stop()
	defer s.originWait.Start()
	return s.Search.Indexes(ctx, img, layers)
}
