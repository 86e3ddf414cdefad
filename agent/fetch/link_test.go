package fetch_test

import (
	"bytes"
	"context"
	"io"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/fetch/fetchtest"
	"github.com/muster-hpc/muster/ztoc"
)

// distant runs f, on a simulated clock, against an origin with 50 ms per request and 60 MB/s per response.
func distant(t *testing.T, data []byte, window int64, f func(*testing.T, *fetch.Chain)) (o *fetchtest.Origin, took time.Duration) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		o = fetchtest.NewOrigin(data)
		o.Latency, o.Rate = 50*time.Millisecond, 60e6
		began := time.Now()
		f(t, newChain(t, fetch.Options{Store: fetchtest.NewStore(), Origin: o, MaxUnit: mib, Window: window}))
		took = time.Since(began)
	})
	t.Logf("window %d MiB: %d requests, %d at once, %d MiB, %v simulated", window/mib, len(o.Requests()), o.Most(), o.Sent()/mib, took)
	return o, took
}

func mustStream(t *testing.T, c *fetch.Chain, data []byte, ref ztoc.BlobRef) {
	t.Helper()
	s, err := c.Stream(t.Context(), ref)
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	got := make([]byte, len(data))
	if _, err := io.ReadFull(s, got); err != nil || !bytes.Equal(got, data) {
		t.Errorf("the stream differs from the blob: %v", err)
	}
}

func TestWindowHidesLatency(t *testing.T) {
	data := fetchtest.Content(1, 96*mib-77)
	ref := fetchtest.Ref(data)
	for name, tt := range map[string]struct {
		read     func(*testing.T, *fetch.Chain)
		requests int
	}{
		"stream": {func(t *testing.T, c *fetch.Chain) { mustStream(t, c, data, ref) }, 12},
		"sequential misses": {func(t *testing.T, c *fetch.Chain) {
			for at := 0; at < len(data); at += 200 * kib {
				mustRead(t, c, data, ref, at, min(at+200*kib, len(data)))
			}
		}, 70},
	} {
		t.Run(name, func(t *testing.T) {
			_, serial := distant(t, data, 0, tt.read)
			o, parallel := distant(t, data, 256*mib, tt.read)
			if o.Most() < 6 || len(o.Requests()) > tt.requests || o.Sent() > ref.Size+mib || 3*parallel > serial {
				t.Errorf("requests: %s", trace(o))
			}
		})
	}
	t.Run("scattered misses are not read ahead", func(t *testing.T) {
		o, _ := distant(t, data, 256*mib, func(t *testing.T, c *fetch.Chain) {
			for at := 0; at < len(data); at += 8 * mib {
				mustRead(t, c, data, ref, at, at+100)
			}
		})
		if len(o.Requests()) != 12 || o.Sent() > 12*mib {
			t.Errorf("requests: %s", trace(o))
		}
	})
	t.Run("an idle stream stays within the window", func(t *testing.T) {
		o, _ := distant(t, data, 32*mib, func(t *testing.T, c *fetch.Chain) {
			s, err := c.Stream(t.Context(), ref)
			if err != nil {
				t.Fatal(err)
			}
			defer s.Close()
			time.Sleep(time.Minute)
		})
		if o.Sent() != 32*mib {
			t.Errorf("requests: %s", trace(o))
		}
	})
}

// rangeless is an origin that sends everything before a range too, once its body is read.
type rangeless struct {
	*fetchtest.Origin
	skipped atomic.Int64
}

type rangelessBody struct {
	io.ReadCloser
	skip func()
}

func (o *rangeless) Blob(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
	body, err := o.Origin.Blob(ctx, d, r)
	return rangelessBody{body, sync.OnceFunc(func() { o.skipped.Add(r.Start) })}, err
}

func (rangelessBody) RangeIgnored() bool { return true }

func (b rangelessBody) Read(p []byte) (int, error) {
	b.skip()
	return b.ReadCloser.Read(p)
}

func TestIgnoredRangesCostOneDownload(t *testing.T) {
	data := fetchtest.Content(1, 32*mib)
	ref := fetchtest.Ref(data)
	for _, st := range []fetch.Store{fetchtest.NewStore(), nil} {
		o := &rangeless{Origin: fetchtest.NewOrigin(data)}
		c := newChain(t, fetch.Options{Store: st, Origin: o, Window: 256 * mib})
		var wg sync.WaitGroup
		for _, at := range []int{27, 3, 20, 9, 15, 31} {
			wg.Go(func() { mustRead(t, c, data, ref, at*mib, (at+1)*mib) })
		}
		mustStream(t, c, data, ref)
		wg.Wait()
		if n := o.Sent() + o.skipped.Load(); st != nil && n != ref.Size {
			t.Errorf("%d bytes downloaded for %d: %s", n, ref.Size, trace(o.Origin))
		}
	}
}
