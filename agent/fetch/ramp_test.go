package fetch_test

import (
	"context"
	"io"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

// An objectStore shares its link among its responses, and limits each. Rates are in bytes per second.
type objectStore struct {
	link, perResponse int64

	mu         sync.Mutex
	open, most int64
}

func (s *objectStore) add(n int64) int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.open += n
	s.most = max(s.most, s.open)
	return s.open
}

func (s *objectStore) Blob(context.Context, ztoc.Digest, ztoc.Range) (io.ReadCloser, error) {
	s.add(1)
	time.Sleep(20 * time.Millisecond)
	return &limitedResponse{s: s}, nil
}

type limitedResponse struct {
	s      *objectStore
	closed sync.Once
}

func (r *limitedResponse) Read(p []byte) (int, error) {
	n := min(len(p), 32<<10)
	time.Sleep(time.Duration(n) * time.Second / time.Duration(min(r.s.perResponse, r.s.link/max(1, r.s.add(0)))))
	return n, nil
}

func (r *limitedResponse) Close() error {
	r.closed.Do(func() { r.s.add(-1) })
	return nil
}

func TestRequestsGrowWhileAReaderGains(t *testing.T) {
	for name, c := range map[string]struct {
		link, perResponse int64
		awaited           bool
		least, most       int64
	}{
		"limited responses": {1e9, 2e6, true, 24, 24},
		"a full link":       {20e6, 1e9, true, 6, 10},
		"nobody waits":      {1e9, 2e6, false, 6, 6},
	} {
		synctest.Test(t, func(t *testing.T) {
			cache, err := store.Open(t.TempDir(), store.Options{})
			if err != nil {
				t.Fatal(err)
			}
			defer cache.Close()
			origin := &objectStore{link: c.link, perResponse: c.perResponse}
			chain := fetch.New(fetch.Options{
				Store:  fetch.StoreFunc(func(ref ztoc.BlobRef) (fetch.Blob, error) { return cache.Blob(ref) }),
				Origin: origin, Window: 256 << 20, Ramp: new(policy.Ramp),
			})
			ref := ztoc.BlobRef{Digest: ztoc.DigestOf(nil), Size: 300 << 20}
			ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
			defer cancel()
			if c.awaited {
				stream, _ := chain.Stream(ctx, ref)
				_, _ = io.Copy(io.Discard, stream) // until the timeout
			} else {
				_ = chain.Ensure(ctx, ref, ztoc.Range{End: ref.Size}, ztoc.Prefetch)
			}
			chain.Close()
			if origin.most < c.least || origin.most > c.most {
				t.Errorf("%s: %d requests at once", name, origin.most)
			}
		})
	}
}
