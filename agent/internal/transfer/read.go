package transfer

import (
	"context"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/internal/blob"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	readStep         = 256 << 10 // bytes of a mount's read that are in memory at once
	readAheadTimeout = time.Minute
)

// Read sends a mount a range of blob n, step by step. ahead marks read-ahead, which no program is waiting for.
func (s *Session) Read(ctx context.Context, n int, r ztoc.Range, ahead bool, send func([]byte) error) error {
	var wg sync.WaitGroup
	defer wg.Wait()
	fetching, stop := context.WithCancel(ctx)
	defer stop()
	alone := r.Len() > readStep && len(s.Plan.Nodes) == 1
	if alone { // no peer delivers what follows, so make one request instead of one per step
		wg.Go(func() {
			defer stop()
			priority := ztoc.Demand
			if ahead {
				priority = ztoc.Prefetch
				s.awaitDownload(fetching, n, r)
			}
			_ = s.chain.Ensure(fetching, s.Blobs[n].Ref, r, priority) // the steps report errors
		})
	}
	buf := make([]byte, min(readStep, r.Len()))
	for off := r.Start; off < r.End; off += readStep {
		p := buf[:min(readStep, r.End-off)]
		if alone {
			_ = s.Blobs[n].Wait(fetching, blob.Extent(p, off))
		} else if ahead {
			s.awaitDownload(ctx, n, blob.Extent(p, off))
		}
		if err := s.readAt(ctx, n, p, off); err != nil {
			return err
		}
		if err := send(p); err != nil {
			return err
		}
	}
	return nil
}

// readAt handles a cache miss: the cache again, the ancestors in the piece's tree, then layerSources via the chain.
func (s *Session) readAt(ctx context.Context, n int, p []byte, off int64) error {
	h := s.Blobs[n]
	if h.ReadAt(p, off) == nil {
		return nil
	}
	if s.readFrom(ctx, s.ancestorSources(s.Plan.TreeAt(n, off)), n, p, off) == nil {
		_ = s.chain.Give(h.Ref, p, off) // the reader has its bytes even if the cache is full
		return nil
	}
	return s.chain.ReadAt(ctx, h.Ref, p, off, ztoc.Demand)
}

// awaitDownload gives a running download time to deliver r. Fetching it separately would cost requests on every node.
func (s *Session) awaitDownload(ctx context.Context, n int, r ztoc.Range) {
	for began := time.Now(); s.downloading.Load() && time.Since(began) < readAheadTimeout && ctx.Err() == nil; {
		turn, cancel := context.WithTimeout(ctx, time.Second)
		err := s.Blobs[n].Wait(turn, r)
		cancel()
		if err == nil {
			return
		}
	}
}
