package registries

import (
	"bytes"
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/ztoc"
)

// A slowRegistry serves one blob under any name. Until release is closed, responses of a megabyte or more trickle after
// their first 8 KiB.
type slowRegistry struct {
	blob    []byte
	release chan struct{}
	stuck   atomic.Int32
}

func (s *slowRegistry) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var first, last int
	_, _ = fmt.Sscanf(r.Header.Get("Range"), "bytes=%d-%d", &first, &last)
	w.Header().Set("Content-Range", fmt.Sprintf("bytes %d-%d/%d", first, last, len(s.blob)))
	w.Header().Set("Content-Length", fmt.Sprint(last+1-first))
	w.Header().Set("Content-Type", "application/octet-stream")
	w.WriteHeader(http.StatusPartialContent)
	rest := s.blob[first : last+1]
	if len(rest) >= 1<<20 {
		s.stuck.Add(1)
		defer s.stuck.Add(-1)
		for stuck, n := true, 8<<10; stuck && len(rest) > n; n = 1 << 10 {
			_, _ = w.Write(rest[:n])
			rest = rest[n:]
			w.(http.Flusher).Flush()
			select {
			case <-time.After(100 * time.Millisecond):
			case <-s.release:
				stuck = false
			case <-r.Context().Done():
				return
			}
		}
	}
	_, _ = w.Write(rest)
}

// Three jobs, one of them anonymous, download from one registry. Their misses are served while no download can end, and
// the downloads then complete with the right bytes.
func TestMissesDoNotQueueBehindDownloads(t *testing.T) {
	const part, parts = 4 << 20, 6
	blob := make([]byte, part*(parts+1))
	for i := range blob {
		blob[i] = byte(i ^ i>>8 ^ i>>16)
	}
	ref := ztoc.BlobRef{Digest: ztoc.DigestOf(blob), Size: int64(len(blob))}
	for connections, background := range map[int]int32{0: 12, 1: 1, 2: 1, 4: 3} {
		t.Run(fmt.Sprint(connections, " connections"), func(t *testing.T) {
			registry := &slowRegistry{blob: blob, release: make(chan struct{})}
			server := httptest.NewServer(registry)
			defer server.Close()
			host := strings.TrimPrefix(server.URL, "http://")
			var cfg config.Config
			cfg.Agent.Requests, cfg.Agent.RegistryNetworks = 16, []string{"127.0.0.1/32"}
			cfg.Origin.Connections, cfg.Origin.CertsDir = connections, t.TempDir()
			r, err := New(cfg, "test", func(origin.Request) {})
			if err != nil {
				t.Fatal(err)
			}
			defer r.CloseIdle()
			read := func(ctx context.Context, c *fetch.Chain, off, n int, priority ztoc.Priority) {
				p := make([]byte, n)
				if err := c.ReadAt(ctx, ref, p, int64(off), priority); err != nil || !bytes.Equal(p, blob[off:off+n]) {
					t.Errorf("%d bytes at %d are wrong: %v", n, off, err)
				}
			}

			var chains []*fetch.Chain
			var downloads sync.WaitGroup
			for i, secret := range []map[string]string{nil, {host: "a:1"}, {host: "b:2"}} {
				repo, err := r.ForJob(fmt.Sprintf("%s/image%d:1", host, i), secret)
				if err != nil {
					t.Fatal(err)
				}
				c := fetch.New(fetch.Options{Origin: repo, Requests: 16, Unit: 4 << 10, MaxPrefetch: part})
				defer c.Close()
				chains = append(chains, c)
				for k := range parts {
					downloads.Go(func() { read(t.Context(), c, k*part, 2<<20, ztoc.Prefetch) })
				}
			}
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			for registry.stuck.Load() < background && ctx.Err() == nil {
				time.Sleep(time.Millisecond)
			}
			if n := registry.stuck.Load(); n != background {
				t.Errorf("%d background requests, want %d", n, background)
			}
			for _, c := range chains {
				read(ctx, c, parts*part+100, 100, ztoc.Demand) // no download covers it
				read(ctx, c, (parts-1)*part, 100, ztoc.Demand) // one does, which is waiting for a slot
			}
			close(registry.release)
			downloads.Wait()
		})
	}
}
