package open

import (
	"bytes"
	"io"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"testing/iotest"
	"testing/synctest"
	"time"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer"
	"github.com/muster-hpc/muster/internal/interval"
	"github.com/muster-hpc/muster/ztoc"
)

// Two caches hold random parts of a blob. For odd seeds, the cache files are truncated, to simulate caches that have been cleaned.
func TestMixedBodyFetchesOnlyGaps(t *testing.T) {
	content := make([]byte, 1000)
	_, _ = rand.NewChaCha8([32]byte{}).Read(content)
	for seed := range uint64(300) {
		rng := rand.New(rand.NewPCG(seed, 0))
		someRange := func(limit int64) ztoc.Range {
			start := rng.Int64N(1000)
			return ztoc.Range{Start: start, End: min(1000, start+1+rng.Int64N(limit))}
		}
		r, isBroken := someRange(1000), seed%2 == 1
		var fetched int64
		body := &mixedBody{left: r, fromCaches: new(atomic.Int64), fetch: func(part ztoc.Range) (io.ReadCloser, error) {
			fetched += part.Len()
			return io.NopCloser(iotest.DataErrReader(bytes.NewReader(content[part.Start:part.End]))), nil
		}}
		var cached []ztoc.Range
		for range 2 {
			present, file := interval.Union([]ztoc.Range{someRange(200), someRange(200), someRange(200)}), make([]byte, 1000)
			for _, p := range present {
				copy(file[p.Start:], content[p.Start:p.End])
			}
			if isBroken {
				file = file[:rng.IntN(1000)]
			}
			cached = append(cached, present...)
			body.local = append(body.local, localBlob{bytes.NewReader(file), io.NopCloser(nil), present})
		}
		if err := iotest.TestReader(body, content[r.Start:r.End]); err != nil {
			t.Errorf("seed %d: %v", seed, err)
		}
		if cached := body.fromCaches.Load(); cached+fetched != r.Len() {
			t.Errorf("seed %d: %d bytes from caches and %d fetched, of %d", seed, cached, fetched, r.Len())
		}
		_, gaps := interval.Split([]ztoc.Range{r}, interval.Union(cached))
		for _, gap := range gaps {
			fetched -= gap.Len()
		}
		if fetched != 0 && !isBroken {
			t.Errorf("seed %d: %d bytes more than the gaps were fetched", seed, fetched)
		}
	}
}

func TestSlowCacheLeavesTheRegistryItsTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := origin.Optional(t.Context())
		defer cancel()
		slow := func() []apptainer.Cache {
			time.Sleep(time.Minute)
			return nil
		}
		localFirst{caches: slow, rejected: new(sync.Map)}.open(ctx, ztoc.DigestOf(nil))
		if ctx.Err() != nil {
			t.Error("the search of the caches has used up the timeout")
		}
		time.Sleep(time.Minute)
		if ctx.Err() == nil {
			t.Error("the timeout no longer expires")
		}
	})
}
