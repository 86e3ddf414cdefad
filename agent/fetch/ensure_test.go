package fetch_test

import (
	"context"
	"errors"
	"io"
	"sync"
	"testing"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/fetch/fetchtest"
	"github.com/muster-hpc/muster/ztoc"
)

func TestEnsure(t *testing.T) {
	data := fetchtest.Content(7, 20*mib)
	ref := fetchtest.Ref(data)
	o, st := fetchtest.NewOrigin(data), fetchtest.NewStore()
	c := newChain(t, fetch.Options{Origin: o, Store: st})
	if err := c.Give(ref, data[4*mib:5*mib], 4*mib); err != nil {
		t.Fatal(err)
	}
	for range 2 { // the second time everything is there
		if err := c.Ensure(t.Context(), ref, ztoc.Range{Start: mib, End: 13 * mib}, ztoc.Prefetch); err != nil {
			t.Fatal(err)
		}
	}
	b, err := st.Open(ref)
	if err != nil {
		t.Fatal(err)
	}
	if m := b.Missing(ztoc.Range{Start: mib, End: 13 * mib}); len(m) > 0 {
		t.Errorf("not in the cache: %v", m)
	}
	if got, want := trace(o), "1024+3072 5120+8192"; got != want {
		t.Errorf("requests %q, want %q", got, want)
	}
	mustRead(t, c, data, ref, mib, 13*mib)
}

// What a flight has in its buffer is on its way into the store: who wants it there does not have it fetched again.
func TestEnsureBesideAFlight(t *testing.T) {
	data := fetchtest.Content(7, 4*mib)
	ref := fetchtest.Ref(data)
	o := fetchtest.NewOrigin(data)
	o.Gate = make(chan struct{}) // lets through 16 KiB each
	c := newChain(t, fetch.Options{Origin: o, Store: fetchtest.NewStore()})
	done := make(chan error, 2)
	ensure := func() { done <- c.Ensure(t.Context(), ref, ztoc.Range{End: 4 * mib}, ztoc.Prefetch) }
	go ensure()
	for range 3 { // the third was asked for when the second had come
		o.Gate <- struct{}{}
	}
	go ensure()
	for open := 2; open > 0; {
		select {
		case o.Gate <- struct{}{}:
		case err := <-done:
			if err != nil {
				t.Fatal(err)
			}
			open--
		}
	}
	if got := o.Sent(); got != 4*mib {
		t.Errorf("the origin sent %d bytes for %d", got, 4*mib)
	}
}

func TestEnsureIsNotKept(t *testing.T) {
	data := fetchtest.Content(7, 8*mib)
	ref := fetchtest.Ref(data)
	st := fetchtest.NewStore()
	c := newChain(t, fetch.Options{Origin: fetchtest.NewOrigin(data), Store: st})
	if err := c.Ensure(t.Context(), ref, ztoc.Range{End: mib}, ztoc.Prefetch); err != nil {
		t.Fatal(err)
	}
	st.SetFull(true)
	if err := c.Ensure(t.Context(), ref, ztoc.Range{Start: mib, End: 6 * mib}, ztoc.Prefetch); !errors.Is(err, fetch.ErrNotKept) {
		t.Errorf("into a full store: %v", err)
	}
	if err := c.Give(ref, data[mib:2*mib], mib); err == nil {
		t.Error("a full store takes bytes")
	}
}

// A reader that waits for the origin is served by what comes another way.
func TestGiveServesReaders(t *testing.T) {
	data := fetchtest.Content(7, 4*mib)
	ref := fetchtest.Ref(data)
	o := fetchtest.NewOrigin(data)
	o.Latency = 3600e9
	c := newChain(t, fetch.Options{Origin: o, Store: fetchtest.NewStore()})
	got := make([]byte, 100)
	read, ensured := make(chan error, 1), make(chan error, 1)
	go func() { read <- c.ReadAt(t.Context(), ref, got, 2*mib+5, ztoc.Demand) }()
	go func() { ensured <- c.Ensure(t.Context(), ref, ztoc.Range{Start: 2 * mib, End: 3 * mib}, ztoc.Prefetch) }()
	eventually(t, "both wait", func() bool { return c.Stats().Waiting == 2 })
	if err := c.Give(ref, data[2*mib:3*mib], 2*mib); err != nil {
		t.Fatal(err)
	}
	if err := <-read; err != nil || string(got) != string(data[2*mib+5:2*mib+105]) {
		t.Error("read:", err)
	}
	if err := <-ensured; err != nil {
		t.Error("ensure:", err)
	}
}

// A patientOrigin lets prefetches wait until it is closed.
type patientOrigin struct {
	*fetchtest.Origin
	closed chan struct{}
	asked  chan struct{} // one for each prefetch that waits
}

func (o patientOrigin) Blob(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
	if fetch.Priority(ctx) == ztoc.Prefetch {
		o.asked <- struct{}{}
		select {
		case <-o.closed:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	return o.Origin.Blob(ctx, d, r)
}

// Where prefetches may wait, nobody who needs the bytes now waits with them.
func TestPatientPrefetch(t *testing.T) {
	data := fetchtest.Content(7, 4*mib)
	ref := fetchtest.Ref(data)
	o := patientOrigin{fetchtest.NewOrigin(data), make(chan struct{}), make(chan struct{}, 10)}
	c := newChain(t, fetch.Options{Origin: o, Store: fetchtest.NewStore(), PatientPrefetch: true})
	c.Prefetch(t.Context(), ref, []ztoc.Range{{Start: mib, End: 3 * mib}})
	<-o.asked
	mustRead(t, c, data, ref, mib, mib+100_000)
	mustRead(t, c, data, ref, 2*mib, 3*mib)
	close(o.closed)
	mustRead(t, c, data, ref, mib, 3*mib)
}

// Nor does anybody wait for one of which something has come, and then nothing more.
func TestPrefetchThatStops(t *testing.T) {
	data := fetchtest.Content(7, 4*mib)
	ref := fetchtest.Ref(data)
	stops := stoppingOrigin{fetchtest.NewOrigin(data), make(chan struct{})}
	defer close(stops.goOn)
	c := newChain(t, fetch.Options{Origin: stops, Store: fetchtest.NewStore(), PatientPrefetch: true})
	c.Prefetch(t.Context(), ref, []ztoc.Range{{End: mib}})
	mustRead(t, c, data, ref, 0, stopsAfter)
	mustRead(t, c, data, ref, stopsAfter, stopsAfter+100)
	mustRead(t, c, data, ref, 0, mib)
}

// A stoppingOrigin gives stopsAfter bytes of each prefetch, and the rest when it may go on.
type stoppingOrigin struct {
	fetch.Origin
	goOn chan struct{}
}

const stopsAfter = 300 << 10

func (o stoppingOrigin) Blob(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
	b, err := o.Origin.Blob(ctx, d, r)
	if err != nil || fetch.Priority(ctx) != ztoc.Prefetch {
		return b, err
	}
	return struct {
		io.Reader
		io.Closer
	}{io.MultiReader(io.LimitReader(b, stopsAfter), readerFunc(func([]byte) (int, error) {
		select {
		case <-o.goOn:
		case <-ctx.Done():
		}
		return 0, io.EOF
	}), b), b}, nil
}

type readerFunc func([]byte) (int, error)

func (f readerFunc) Read(p []byte) (int, error) { return f(p) }

// A sleepyOrigin says how much its readers want to be woken up for.
type sleepyOrigin struct {
	*fetchtest.Origin
	wake chan int
}

type sleepyBody struct {
	io.ReadCloser
	wake chan int
}

func (o sleepyOrigin) Blob(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
	b, err := o.Origin.Blob(ctx, d, r)
	return sleepyBody{b, o.wake}, err
}

func (b sleepyBody) WakeAt(n int) { b.wake <- n }

// A prefetch sleeps until there is a chunk to store, and wakes up for less as soon as a reader waits.
func TestPrefetchSleeps(t *testing.T) {
	data := fetchtest.Content(7, mib)
	ref := fetchtest.Ref(data)
	o := sleepyOrigin{fetchtest.NewOrigin(data), make(chan int, 1000)}
	o.Gate = make(chan struct{}) // lets through 16 KiB each
	c := newChain(t, fetch.Options{Origin: o, Store: fetchtest.NewStore()})
	c.Prefetch(t.Context(), ref, []ztoc.Range{{End: mib}})
	if n := <-o.wake; n != 256<<10 {
		t.Errorf("a prefetch wakes up at %d bytes", n)
	}
	read := make(chan error, 1)
	go func() { read <- c.ReadAt(t.Context(), ref, make([]byte, 100), 5, ztoc.Demand) }()
	if n := <-o.wake; n != 1 {
		t.Errorf("with a reader it wakes up at %d bytes", n)
	}
	o.Gate <- struct{}{}
	if err := <-read; err != nil {
		t.Error(err)
	}
	// Others that wait for it get it in smaller parts.
	o = sleepyOrigin{fetchtest.NewOrigin(data), make(chan int, 1000)}
	o.Gate = make(chan struct{})
	st := fetchtest.NewStore()
	shared := newChain(t, fetch.Options{Origin: o, Store: st, Shared: true})
	shared.Prefetch(t.Context(), ref, []ztoc.Range{{End: mib}})
	if n := <-o.wake; n != 64<<10 {
		t.Errorf("a shared prefetch wakes up at %d bytes", n)
	}
	for range 4 {
		o.Gate <- struct{}{}
	}
	b, err := st.Open(ref)
	if err != nil {
		t.Fatal(err)
	}
	defer b.Close()
	eventually(t, "a part is stored", func() bool { return len(b.Missing(ztoc.Range{End: 64 << 10})) == 0 })
}

// The kernel sends the reads of its read-ahead window concurrently, so the last one can arrive first.
func TestOnlyDistantReadsOvertakeAPrefetch(t *testing.T) {
	for name, x := range map[string]struct {
		earlier []int // offsets of cache hits
		offset  int
		want    string
	}{
		"first read":              {nil, 4 * mib, "1024+8192"},
		"distant first read":      {nil, 7 * mib, "1024+8192 7168+512 7680+1536"},
		"sequential":              {[]int{0}, 4 * mib, "1024+8192"},
		"beside another reader":   {[]int{0, 10 * mib}, 4 * mib, "1024+8192"},
		"sequential after a jump": {[]int{10 * mib, 0, 512 * kib}, 4 * mib, "1024+8192"},
		"scattered, on two nodes": {[]int{10 * mib, 0, 0}, 4 * mib, "1024+8192 4096+512 4608+4608"},
		"scattered":               {[]int{10 * mib}, 4 * mib, "1024+8192 4096+512 4608+4608"},
		"scattered, but close":    {[]int{10 * mib}, 2 * mib, "1024+8192"},
	} {
		data := fetchtest.Content(1, 11*mib)
		ref := fetchtest.Ref(data)
		o := fetchtest.NewOrigin(data)
		o.Gate = make(chan struct{})
		c := newChain(t, fetch.Options{Store: fetchtest.NewStore(), Origin: o})
		for _, at := range x.earlier {
			err := c.Give(ref, data[at:at+512*kib], int64(at))
			if err != nil {
				t.Fatal(err)
			}
			mustRead(t, c, data, ref, at, at+512*kib)
		}
		var readers sync.WaitGroup
		readers.Go(func() {
			if err := c.Ensure(t.Context(), ref, ztoc.Range{Start: mib, End: 9 * mib}, ztoc.Prefetch); err != nil {
				t.Error(err)
			}
		})
		eventually(t, "the prefetch runs", func() bool { return len(o.Requests()) == 1 })
		readers.Go(func() { mustRead(t, c, data, ref, x.offset, x.offset+512*kib) })
		eventually(t, "both wait", func() bool { return c.Stats().Waiting == 2 })
		close(o.Gate)
		readers.Wait()
		if got := trace(o); got != x.want {
			t.Errorf("%s: requests %s, want %s", name, got, x.want)
		}
	}
}
