package fetch

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/ztoc"
)

// A Store caches blobs. See agent/store.
type Store interface {
	// Blob opens the cached part of a blob. After an error, the blob is fetched without caching.
	Blob(ref ztoc.BlobRef) (Blob, error)
}

// StoreFunc adapts a function to Store, for stores whose Blob method returns a concrete type.
type StoreFunc func(ref ztoc.BlobRef) (Blob, error)

// Blob calls f.
func (f StoreFunc) Blob(ref ztoc.BlobRef) (Blob, error) { return f(ref) }

// A Blob is the stored part of one blob. Its methods may be called concurrently.
type Blob interface {
	// Missing returns the absent blocks that overlap r, as sorted and merged ranges. Blocks are 4 KiB, except that the
	// last one may be shorter.
	Missing(r ztoc.Range) []ztoc.Range
	// ReadAt fills p from off, or fails when any of it is absent.
	ReadAt(p []byte, off int64) error
	// WriteAt stores the blocks that p covers completely. An error means that they were not stored.
	WriteAt(p []byte, off int64) error
	// Drop marks the blocks that overlap r as absent.
	Drop(r ztoc.Range)
	Close() error
}

// A Claimer is a Blob that other processes fetch into as well. Claims are advisory: they keep the processes of a node
// from fetching the same range at the same moment.
type Claimer interface {
	// Claim tells other processes that this one is fetching r. If another process has claimed part of r, Claim claims
	// nothing and returns the conflicting range as by. A claim is released when its process exits.
	Claim(r ztoc.Range) (by ztoc.Range, ok bool)
	// Release releases the claim on r.
	Release(r ztoc.Range)
}

// A Warmer is a Blob that accepts read-ahead hints, so that data is in memory by the time it is read.
type Warmer interface {
	WillNeed(r ztoc.Range)
}

// An Origin is the upstream source, which can serve any range of any blob.
type Origin interface {
	// Blob returns a body of exactly r.Len() bytes. Reads fail if the body is truncated or ctx is done.
	Blob(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error)
}

// A Sleeper is a response body with a low-water mark: its reader can sleep until enough data has arrived.
type Sleeper interface {
	// WakeAt sets how many bytes must arrive before the reader wakes up; 1 wakes it for any data. It may be called
	// while another goroutine reads.
	WakeAt(n int)
}

// priorityKey is the context key that passes a request's priority to Origin.Blob.
type priorityKey struct{}

// Priority returns the request's priority from the context passed to Origin.Blob. The default is ztoc.Demand.
func Priority(ctx context.Context) ztoc.Priority {
	if p, ok := ctx.Value(priorityKey{}).(ztoc.Priority); ok {
		return p
	}
	return ztoc.Demand
}

// A Rejecter is an Origin that can fail over to another source, such as a mirror, after a digest mismatch.
type Rejecter interface {
	Reject(d ztoc.Digest, r ztoc.Range, cause error)
}

// Errors that callers can test for with errors.Is.
var (
	// ErrWrong means that a range has failed verification too often to be worth fetching again.
	ErrWrong = errors.New("wrong bytes")
	// ErrClosed means that the chain was closed.
	ErrClosed = errors.New("fetch: closed")
)

// Options configure a chain's sources and limits. Zero values select the defaults.
type Options struct {
	Store  Store  // nil disables caching
	Origin Origin // must be set

	// Requests limits concurrent requests to the origin. Too few do not hide latency, and too many overload a slow
	// registry. Default 8.
	Requests int
	// Reserved is how many of those requests are reserved for demand reads, so that a reader never waits for a prefetch
	// to finish. The default is a quarter, and at least 1.
	Reserved int
	// Ramp, unless nil, raises the limit for streams and prefetches while readers wait and throughput grows, up to three quarters
	// of 32 requests.
	Ramp *policy.Ramp
	// Unit is the aligned size to which smaller reads are widened, a multiple of 4 KiB. If it is too small, each read
	// costs a round trip. If it is too large, reads download and wait for unneeded data. Default 256 KiB.
	Unit int64
	// MaxUnit is the limit up to which the unit grows with the number of bytes fetched from a blob. A program that has
	// read many parts of a blob will probably read more, and another request costs more than the gap between two reads.
	// The default is Unit, for no growth.
	MaxUnit int64
	// Shared means that other readers consume prefetched data as it arrives, so short prefetches are stored in smaller
	// pieces.
	Shared bool
	// Whole is the size up to which any read fetches the whole blob. Default 1 MiB.
	Whole int64
	// MaxDemand and MaxPrefetch bound one request, in bytes. Default 4 and 8 MiB.
	MaxDemand, MaxPrefetch int64
	// Ahead is how far ahead of its reader a Stream may run, in bytes. It has to fit the store's quota
	// with room to spare. Default 16 MiB.
	Ahead int64
	// Window is how far, in bytes, the chain may run ahead of one reader to hide the origin's latency. A Stream then
	// uses parallel requests, and misses are widened and read ahead by the measured bandwidth-delay product. It has to
	// fit the store's quota several times. Default 0: requests have fixed sizes, and a Stream uses one at a time.
	Window int64

	// Yield is how long a request waits for another process that is fetching the same range but making no progress. If
	// it is too short, slow registries get duplicate requests. If it is too long, a stopped process delays the others.
	// Default 10 s.
	Yield time.Duration

	// PatientPrefetch means that the origin may delay a prefetch until it has received the data itself. A demand read
	// then does not join a prefetch that has received nothing, and bypasses one that stalls.
	PatientPrefetch bool

	// Temporary reports whether an error from the origin is transient. If it is nil, no error is retried.
	Temporary func(error) bool
	// Patience is how long a read retries after temporary errors. If it is too short, an outage causes EIO in a job. If
	// it is too long, a job hangs on a dead registry. Default 5 minutes.
	Patience time.Duration

	// OnEvent is called when a request to the origin starts, receives a chunk, or ends. It is called from several
	// goroutines and must not block. May be nil.
	OnEvent func(Event)
}

func (o Options) withDefaults() Options {
	set := func(v *int64, def int64) {
		if *v <= 0 {
			*v = def
		}
	}
	if o.Requests <= 0 {
		o.Requests = 8
	}
	if o.Reserved <= 0 {
		o.Reserved = max(1, o.Requests/4)
	}
	o.Reserved = min(o.Reserved, o.Requests-1)
	set(&o.Unit, 256<<10)
	set(&o.Whole, 1<<20)
	set(&o.MaxDemand, 4<<20)
	set(&o.MaxPrefetch, 8<<20)
	set(&o.Ahead, 16<<20)
	if o.Yield <= 0 {
		o.Yield = policy.ClaimTimeout
	}
	if o.Patience <= 0 {
		o.Patience = policy.DefaultPatience
	}
	return o
}

// A Chain reads ranges of blobs from the store, and fetches misses from the origin. It is safe for concurrent use.
type Chain struct {
	o      Options
	ctx    context.Context // parent of all request contexts
	cancel context.CancelFunc
	wg     sync.WaitGroup // running requests

	blobs sync.Map // ztoc.BlobRef → *blob

	storeBytes, storeReads atomic.Int64 // for Stats; atomic so that cache hits do not take mu

	mu      sync.Mutex
	queue   [classes][]*request // stale entries are skipped by next
	running [classes]int
	parked  [classes]int // queued requests that wait for another process; they are in no queue
	closed  bool
	stats   Stats
	link    link
	waited  time.Time // when a reader last waited for the data of a stream or a prefetch

	sleepers int // requests so far whose body was a Sleeper
}

// A blob holds a chain's state for one blob.
type blob struct {
	ref ztoc.BlobRef

	opening     sync.Mutex  // held during Store.Blob
	lastOpen    time.Time   // time of the last Store.Blob call; guarded by opening
	openPending atomic.Bool // openStoreAsync is in progress
	cache       storeHandle

	scattered atomic.Bool // see Chain.Scattered
	recent    recentReads

	// Guarded by Chain.mu.
	requests     []*request // queued and running, sorted by end; their ranges [pos, end) never overlap
	waiters      map[*waiter]struct{}
	rejects      map[ztoc.Range]*reject
	fetchedBytes int64 // bytes received from the origin

	unstored      bool // the store did not keep the latest chunk
	noRanges      bool // the origin has ignored a range
	fullDownloads int
}

// New makes a chain. Close must be called.
func New(o Options) *Chain {
	c := &Chain{o: o.withDefaults()}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	return c
}

// Close ends all fetching: readers get ErrClosed, requests are cancelled and waited for.
func (c *Chain) Close() error {
	c.mu.Lock()
	c.closed = true
	c.cancel()
	c.blobs.Range(func(_, v any) bool {
		b := v.(*blob)
		for w := range b.waiters {
			b.finish(w, ErrClosed)
		}
		for _, f := range b.requests {
			f.dead = true
		}
		b.requests = nil
		return true
	})
	c.queue = [classes][]*request{}
	c.mu.Unlock()
	c.wg.Wait()
	var errs []error
	c.blobs.Range(func(_, v any) bool {
		errs = append(errs, v.(*blob).cache.close())
		return true
	})
	return errors.Join(errs...)
}

// ReadAt fills p from offset off of the blob. It blocks until the data has arrived, ctx is done, or the origin fails.
// It does not verify the data.
func (c *Chain) ReadAt(ctx context.Context, ref ztoc.BlobRef, p []byte, off int64, pri ztoc.Priority) error {
	cl := demand
	if pri == ztoc.Prefetch {
		cl = prefetch
	}
	r := ztoc.Range{Start: off, End: off + int64(len(p))}
	b, err := c.blob(ref, r)
	if err != nil || len(p) == 0 {
		return err
	}
	jump := b.recent.add(r)
	return c.read(ctx, b, readTarget{p: p, off: off, jump: jump}, []ztoc.Range{r}, cl, nil)
}

// ErrNotKept means that data could not be written to the store.
var ErrNotKept = errors.New("not kept in the cache")

// Ensure fetches r into the store. It blocks until all of r is stored, ctx is done, or the origin fails. It returns
// ErrNotKept if the store rejects the data. The range is fetched in a few large requests, of up to Options.MaxPrefetch
// for a prefetch.
func (c *Chain) Ensure(ctx context.Context, ref ztoc.BlobRef, r ztoc.Range, pri ztoc.Priority) error {
	cl := demand
	if pri == ztoc.Prefetch {
		cl = prefetch
	}
	b, err := c.blob(ref, r)
	if err != nil || r.Empty() {
		return err
	}
	if b.cache.get() == nil {
		return fmt.Errorf("blob %s: %w", ref.Digest, ErrNotKept)
	}
	to := readTarget{off: r.Start}
	if cl == demand { // otherwise the caller is a download, not a reader
		to.jump = b.recent.add(r)
	}
	return c.read(ctx, b, to, []ztoc.Range{r}, cl, nil)
}

// Give stores data that the caller obtained elsewhere, and delivers it to waiting readers. An error means that the data
// was not stored.
func (c *Chain) Give(ref ztoc.BlobRef, p []byte, off int64) error {
	b, err := c.blob(ref, ztoc.Range{Start: off, End: off + int64(len(p))})
	if err != nil {
		return err
	}
	kept := error(ErrNotKept)
	if st := b.cache.get(); st != nil {
		kept = st.WriteAt(p, off)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for w := range b.waiters {
		if w.storeOnly && kept != nil {
			continue
		}
		if w.deliver(off, p) {
			b.finish(w, nil)
		}
	}
	return kept
}

// A readTarget is the destination of a read. p receives the blob's data from offset off. If p is nil, the data is only
// stored.
type readTarget struct {
	p    []byte
	off  int64
	jump bool // see recentReads.add
}

// storeTries is how often a read tries the store before bypassing it. On a failing disk, blocks can be marked present
// although every read of them fails.
const storeTries = 8

// read implements ReadAt, Ensure and stream reads. It reads what is cached, waits for requests to fetch the rest, and
// retries temporary errors.
func (c *Chain) read(ctx context.Context, b *blob, to readTarget, todo []ztoc.Range, cl class, s *stream) error {
	var failing time.Time // start of the current series of temporary errors
	for try := 0; ; try++ {
		trust := try < storeTries
		if trust {
			todo = c.fromStore(b, to, todo)
		}
		if len(todo) == 0 {
			return nil
		}
		if err := ctx.Err(); err != nil {
			return err
		}
		before := size(todo)
		w, err := c.join(b, to, todo, cl, s, trust)
		if err != nil {
			return err
		}
		if w == nil { // some of the data has been stored meanwhile
			continue
		}
		err = c.wait(ctx, b, w)
		todo = w.need
		if size(todo) < before {
			try, failing = 0, time.Time{}
		}
		switch {
		case err == nil:
			return nil
		case errors.Is(err, errAgain):
		case ctx.Err() != nil || errors.Is(err, ErrClosed) || errors.Is(err, ErrNotKept):
			return err
		case c.o.Temporary == nil || !c.o.Temporary(err):
			return fmt.Errorf("blob %s %v: %w", b.ref.Digest, todo[0], err)
		default:
			if failing.IsZero() {
				failing = time.Now()
			}
			if time.Since(failing) > c.o.Patience {
				return fmt.Errorf("blob %s %v: gave up after %v: %w", b.ref.Digest, todo[0], c.o.Patience, err)
			}
			if err := c.backOff(ctx, time.Since(failing)); err != nil {
				return err
			}
			try = 0
		}
	}
}

// backOff sleeps before a retry, for half as long as the errors have lasted, within bounds. Jitter keeps nodes from
// retrying in step.
func (c *Chain) backOff(ctx context.Context, lasted time.Duration) error {
	d := min(max(lasted/2, policy.MinRetryPause), policy.MaxRetryPause)
	t := time.NewTimer(d/2 + rand.N(d))
	defer t.Stop()
	select {
	case <-t.C:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	case <-c.ctx.Done():
		return ErrClosed
	}
}

// fromStore reads the cached parts of todo and returns the remaining ranges.
func (c *Chain) fromStore(b *blob, to readTarget, todo []ztoc.Range) (rest []ztoc.Range) {
	st := b.cache.get()
	if st == nil {
		return todo
	}
	if to.p == nil {
		for _, r := range todo {
			for _, m := range st.Missing(r) {
				rest = addRange(rest, r.Intersect(m))
			}
		}
		return rest
	}
	p, off := to.p, to.off
	var got int64
	for _, r := range todo {
		if st.ReadAt(p[r.Start-off:r.End-off], r.Start) == nil {
			got += r.Len()
			continue
		}
		at := r.Start
		for _, m := range append(st.Missing(r), ztoc.Range{Start: r.End, End: r.End}) {
			m = r.Intersect(m)
			if at < m.Start { // present
				if here := (ztoc.Range{Start: at, End: m.Start}); st.ReadAt(p[at-off:m.Start-off], at) == nil {
					got += here.Len()
				} else {
					rest = addRange(rest, here)
				}
			}
			rest = addRange(rest, m)
			at = m.End
		}
	}
	if got > 0 {
		c.storeBytes.Add(got)
		c.storeReads.Add(1)
	}
	return rest
}

// size is the number of bytes of rs.
func size(rs []ztoc.Range) (n int64) {
	for _, r := range rs {
		n += r.Len()
	}
	return n
}

// addRange appends r, merging it with the last range if they touch.
func addRange(rs []ztoc.Range, r ztoc.Range) []ztoc.Range {
	if r.Empty() {
		return rs
	}
	if n := len(rs); n > 0 && rs[n-1].End == r.Start {
		rs[n-1].End = r.End
		return rs
	}
	return append(rs, r)
}

// join registers a waiter for todo and ensures that requests cover all of it. It returns nil if part of todo has been
// stored meanwhile. Without that check under the lock, this race would fetch data twice:
//
//	reader A: misses in the store       reader B: its request stores the data and is removed
//	reader A: finds no request to join, and starts another
func (c *Chain) join(b *blob, to readTarget, todo []ztoc.Range, cl class, s *stream, trust bool) (*waiter, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed {
		return nil, ErrClosed
	}
	if st := b.cache.get(); st != nil && trust {
		for _, r := range todo {
			if !isAbsent(st, r) {
				return nil, nil
			}
		}
	}
	w := &waiter{p: to.p, off: to.off, storeOnly: to.p == nil, urgent: cl != prefetch, need: todo, done: make(chan struct{})}
	for _, f := range b.requests {
		if !w.storeOnly && f.bufferUsable(todo) && w.deliver(f.base, f.buf) {
			c.stats.Joined++
			close(w.done)
			return w, nil
		}
	}
	b.waiters[w] = struct{}{}
	joined := true
	o := coverOptions{stream: s, force: !trust, storeOnly: w.storeOnly, jump: to.jump}
	if s != nil {
		o.group = s.group
	}
	for _, r := range w.need {
		if c.cover(b, r, cl, o) {
			joined = false
		}
	}
	if joined {
		c.stats.Joined++
	}
	if cl == demand && trust {
		c.readAhead(b, ztoc.Range{Start: w.need[0].Start, End: w.need[len(w.need)-1].End})
	}
	c.dispatch()
	return w, nil
}

// wait waits for w to be served, or for ctx.
func (c *Chain) wait(ctx context.Context, b *blob, w *waiter) error {
	var stallCheck <-chan time.Time
	if w.urgent && c.o.PatientPrefetch {
		t := time.NewTicker(policy.Standstill)
		defer t.Stop()
		stallCheck = t.C
	}
	for waiting := true; waiting; {
		select {
		case <-w.done:
			return w.err
		case <-stallCheck:
			c.bypassStalled(b, w)
		case <-ctx.Done():
			waiting = false
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if _, waiting := b.waiters[w]; !waiting {
		<-w.done // closed under the lock already
		return w.err
	}
	delete(b.waiters, w) // from here on no request touches w.p
	for _, r := range w.need {
		c.abandon(b, r)
	}
	c.dispatch()
	return ctx.Err()
}

// bypassStalled issues demand requests for the ranges that w expects from a stalled prefetch.
func (c *Chain) bypassStalled(b *blob, w *waiter) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if _, waiting := b.waiters[w]; !waiting {
		return
	}
	for _, r := range w.need {
		c.cover(b, r, demand, coverOptions{storeOnly: w.storeOnly})
	}
	c.dispatch()
}

// blob checks that r is in bounds and returns the blob's state. It tries to open the blob in the store if necessary.
func (c *Chain) blob(ref ztoc.BlobRef, r ztoc.Range) (*blob, error) {
	if r.Start < 0 || r.End < r.Start || r.End > ref.Size {
		return nil, fmt.Errorf("blob %s: %v is beyond its size %d", ref.Digest, r, ref.Size)
	}
	b := c.blobState(ref)
	if b.cache.get() == nil {
		c.openStore(b)
	}
	return b, nil
}

// blobState returns the state of a blob, and creates it on first use.
func (c *Chain) blobState(ref ztoc.BlobRef) *blob {
	v, ok := c.blobs.Load(ref)
	if !ok {
		v, _ = c.blobs.LoadOrStore(ref, &blob{ref: ref, waiters: map[*waiter]struct{}{}})
	}
	return v.(*blob)
}

// Scattered declares that most of a blob will never be read, which disables widening and read-ahead for it.
func (c *Chain) Scattered(ref ztoc.BlobRef) { c.blobState(ref).scattered.Store(true) }

// Local reports whether the store is known to have all of r, so that ReadAt would wait neither for the origin nor for the
// store to open the blob. It does not wait itself.
func (c *Chain) Local(ref ztoc.BlobRef, r ztoc.Range) bool {
	b := c.blobState(ref)
	if st := b.cache.get(); st != nil {
		return len(st.Missing(r)) == 0
	}
	c.openStoreAsync(b)
	return false
}

// Prefetch queues ranges that may be read soon, in the given order, and returns at once. Unfinished requests are
// abandoned when ctx is done. Errors are not reported, since a later read will encounter them.
func (c *Chain) Prefetch(ctx context.Context, ref ztoc.BlobRef, ranges []ztoc.Range) {
	b, err := c.blob(ref, ztoc.Range{})
	if err != nil || b.cache.get() == nil { // prefetching is useless without a cache
		return
	}
	if st, ok := b.cache.get().(interface {
		Blob
		Warmer
	}); ok {
		for _, r := range ranges {
			if len(st.Missing(r)) == 0 { // on disk, perhaps not in memory
				st.WillNeed(r)
			}
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed || ctx.Err() != nil {
		return
	}
	group := &requestGroup{}
	whole := ztoc.Range{End: ref.Size}
	gap := max(prefetchGap, c.roundTrip()/4)
	if b.scattered.Load() {
		gap = prefetchGap
	}
	var wanted []ztoc.Range // neighbours joined over small gaps: a gap costs less than a request
	for _, r := range ranges {
		r = whole.Intersect(r)
		if n := len(wanted); n > 0 && r.Start >= wanted[n-1].Start && r.Start <= wanted[n-1].End+gap {
			wanted[n-1].End = max(wanted[n-1].End, r.End)
			continue
		}
		wanted = addRange(wanted, r)
	}
	for _, r := range wanted {
		for _, m := range b.cache.get().Missing(r) {
			c.cover(b, m, prefetch, coverOptions{group: group, storeOnly: true})
		}
	}
	c.dispatch()
	if ctx.Done() == nil || group.requests == 0 {
		return
	}
	group.stop = context.AfterFunc(ctx, func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		group.cancelled = true
		c.abandon(b, whole)
		c.dispatch()
	})
}

// prefetchGap is the largest gap, in bytes, between two prefetched ranges that is fetched with them.
const prefetchGap = 32 << 10
