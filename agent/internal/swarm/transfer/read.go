package transfer

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/internal/panics"
	"github.com/muster-hpc/muster/ztoc"
)

// readStep is the bytes of a mount's read that are in memory at once.
const readStep = 256 << 10

// Read sends a mount a range of blob n, step by step. ahead marks read-ahead, which no program is waiting for.
func (s *Session) Read(ctx context.Context, n int, r ztoc.Range, ahead bool, send func([]byte) error) error {
	if s.selector.current().onDemand && !s.Blobs[n].Have(r) {
		defer s.announceIfComplete(n)
	}
	if !ahead && !s.Blobs[n].Have(r) {
		s.readsWait.Start()
		defer s.readsWait.Stop()
	}
	var wg sync.WaitGroup
	defer wg.Wait()
	fetching, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	wg.Go(func() {
		priority := ztoc.Demand
		if ahead {
			priority = ztoc.Prefetch
			s.awaitDownload(fetching, n, r)
		}
		stop(panics.Catch(func() error { return s.misses.fetchMiss(fetching, n, r, priority) }))
	})
	buf := make([]byte, min(readStep, r.Len()))
	for off := r.Start; off < r.End; off += readStep {
		p := buf[:min(readStep, r.End-off)]
		err := s.Blobs[n].Wait(fetching, blob.Extent(p, off))
		if err == nil || errors.Is(err, context.Canceled) || errors.Is(err, fetch.ErrNotKept) {
			err = s.readAt(ctx, n, p, off)
		}
		if s.IsFileError(err) {
			err = s.readExact(ctx, n, p, off)
		}
		if err == nil {
			err = send(p)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// announceIfComplete tells the cluster about a blob that reads have completed. A job that reads on demand has no download whose end
// would announce it.
func (s *Session) announceIfComplete(n int) {
	if s.Blobs[n].Complete() {
		s.node.AnnounceSoon()
	}
}

// readAt reads from the cache or, if that has not kept the bytes, past it.
func (s *Session) readAt(ctx context.Context, n int, p []byte, off int64) error {
	h := s.Blobs[n]
	if h.ReadAt(p, off) == nil {
		return nil
	}
	if s.readFrom(ctx, s.router.ancestors(ctx, s.misses.segmentAt(n, blob.Extent(p, off)).tree), n, p, off) == nil {
		_ = s.chain.Give(h.Ref, p, off) // the reader has its bytes even if the cache is full
		return nil
	}
	return s.chain.ReadAt(ctx, h.Ref, p, off, ztoc.Demand)
}

// awaitDownload gives a running download time to deliver r. Fetching it separately would cost requests on every node.
// In the background, only the startup working set arrives soon enough.
func (s *Session) awaitDownload(ctx context.Context, n int, r ztoc.Range) {
	for began := time.Now(); s.misses.downloading.Load() && time.Since(began) < policy.ReadAheadTimeout && ctx.Err() == nil; {
		if s.job.Background() && !inStartupSet(s.Plan.Spec.Blobs[n], r) {
			return
		}
		turn, cancel := context.WithTimeout(ctx, blob.PollInterval)
		err := s.Blobs[n].Wait(turn, r)
		cancel()
		if err == nil {
			return
		}
	}
}
