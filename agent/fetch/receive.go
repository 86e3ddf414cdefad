package fetch

import (
	"context"
	"errors"
	"io"
	"time"

	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/internal/panics"
	"github.com/muster-hpc/muster/ztoc"
)

// runRequest sends a request to the origin, receives the response, and then starts queued requests.
func (c *Chain) runRequest(f *request) {
	defer c.wg.Done()
	began := time.Now()
	var responded time.Time
	first := f.start
	requested := ztoc.Range{Start: first, End: first}
	err := panics.Catch(func() error {
		c.mu.Lock()
		requested = f.remaining()
		f.smallPieces = c.o.Shared && f.class == prefetch && requested.Len() <= maxSmallPiecePrefetch
		c.mu.Unlock()
		if requested.Empty() {
			return nil
		}
		c.event(Event{Kind: Started, Blob: f.b.ref, Range: requested, Class: f.class.String(), At: began})
		body, err := c.o.Origin.Blob(f.ctx, f.b.ref.Digest, requested)
		if err != nil {
			return err
		}
		stop := context.AfterFunc(f.ctx, func() { body.Close() }) // also unblocks a Read that ignores the context
		defer func() {
			stop()
			body.Close()
		}()
		if c.switchToFullDownload(f, body) {
			return nil
		}
		responded = time.Now()
		c.responded(f, responded.Sub(began))
		if s, ok := body.(Sleeper); ok {
			c.mu.Lock()
			f.body, f.wakeOffset = s, c.sleepers%wakePhases*(chunkSize/wakePhases)
			c.sleepers++
			c.mu.Unlock()
		}
		return c.receive(f, body)
	})
	c.storeChunk(f)
	c.mu.Lock()
	f.cancel()
	f.release(f.claimed)
	c.running[f.class]--
	got := ztoc.Range{Start: first, End: f.pos}
	c.link.transferred(got.Len(), time.Since(responded))
	left := f.remaining()
	dead := f.dead
	f.remove()
	f.buf = nil
	if f.unstored {
		f.b.failStoreWaiters(got)
	}
	if err != nil && !dead {
		f.b.wake(left, err)
	}
	c.dispatch()
	c.mu.Unlock()
	if dead {
		err = errors.Join(err, context.Canceled)
	}
	if !requested.Empty() {
		c.event(Event{Kind: Ended, Blob: f.b.ref, Range: got, Class: f.class.String(), At: time.Now(), Took: time.Since(began), Err: err})
	}
}

// responded notes that f's response has begun. Its stream may fan out now, since the origin honours ranges.
func (c *Chain) responded(f *request, latency time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.link.responded(latency)
	if f.stream != nil {
		f.stream.started = true
		f.stream.fillWindow()
	}
}

// receive reads the body up to f.end, which may decrease meanwhile.
func (c *Chain) receive(f *request, body io.Reader) error {
	for {
		room, err := c.nextBuffer(f)
		if err != nil || room == nil {
			return err
		}
		n, err := body.Read(room)
		if n > 0 && c.arrived(f, n) {
			c.storeChunk(f)
		}
		if err != nil {
			c.mu.Lock()
			left := f.remaining()
			c.mu.Unlock()
			if left.Empty() {
				return nil
			}
			if err == io.EOF {
				err = io.ErrUnexpectedEOF
			}
			return err
		}
	}
}

// nextBuffer returns the buffer for the next read of the body, or nil if the request is complete. It blocks while a
// stream's request is too far ahead of its reader.
func (c *Chain) nextBuffer(f *request) ([]byte, error) {
	var stall *time.Timer
	for {
		c.mu.Lock()
		left := f.end - f.pos
		if left <= 0 {
			c.mu.Unlock()
			return nil, nil
		}
		f.reprioritize()
		awaited := f.b.awaited(f.remaining())
		if (f.stream != nil && f.group.cancelled || f.fullDownload && f.unstored) && !awaited {
			f.end = f.pos // the stream was closed or the full download cannot be stored, and no reader needs the rest
			c.mu.Unlock()
			return nil, nil
		}
		if f.stream == nil || awaited || f.pos < f.stream.pos+c.ahead(f) {
			if len(f.buf) == cap(f.buf) {
				f.grow()
			}
			room := f.buf[len(f.buf):cap(f.buf)]
			room = room[:min(int64(len(room)), left)]
			if f.smallPieces {
				room = room[:min(int64(len(room)), ztoc.SmallPiece-f.pos%ztoc.SmallPiece)]
			}
			if f.body != nil && f.class == prefetch {
				// Waking up for less than a chunk only helps if a reader is waiting.
				wake := len(room) + f.wakeOffset
				if awaited && f.b.awaitedUrgently(f.remaining()) {
					wake = 1
				}
				f.body.WakeAt(wake)
			}
			c.mu.Unlock()
			return room, nil
		}
		c.mu.Unlock()
		if stall == nil {
			stall = time.NewTimer(policy.StreamStall)
			defer stall.Stop()
		} else {
			stall.Reset(policy.StreamStall)
		}
		select {
		case <-f.moved:
		case <-f.ctx.Done():
			return nil, f.ctx.Err()
		case <-stall.C:
			c.mu.Lock()
			if !f.b.awaited(f.remaining()) {
				f.end = f.pos // the stream's next cache miss starts a new request
			}
			c.mu.Unlock()
		}
	}
}

// ahead returns how far a stream's request may run ahead of the reader. The limit is lower if the data cannot be stored.
func (c *Chain) ahead(f *request) int64 {
	if f.unstored {
		return maxBackgroundBuffer / 2
	}
	if c.parallel(f.b) {
		return max(c.o.Ahead, c.o.Window)
	}
	return c.o.Ahead
}

// grow makes room in a full buffer. It allocates the first chunk, and adds more if the data cannot be stored. At the
// size limit it discards the oldest chunk instead.
func (f *request) grow() {
	most := maxBackgroundBuffer
	if f.class == demand {
		most = maxDemandBuffer
	}
	if cap(f.buf) < most {
		longer := make([]byte, len(f.buf), int64(cap(f.buf))+min(chunkSize, f.end-f.pos))
		copy(longer, f.buf)
		f.buf = longer
		return
	}
	n := copy(f.buf, f.buf[chunkSize:])
	f.buf = f.buf[:n]
	f.base += chunkSize
}

// arrived delivers n new bytes to the waiters, and reports whether the buffer should be stored now.
func (c *Chain) arrived(f *request, n int) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	isPlainMiss := f.class == demand && f.group == nil // more background requests would only slow it
	awaited := !isPlainMiss && f.b.awaitedUrgently(f.remaining())
	old := len(f.buf)
	f.buf = f.buf[:old+n]
	for w := range f.b.waiters {
		if !w.storeOnly && w.deliver(f.pos, f.buf[old:]) {
			f.b.finish(w, nil)
		}
	}
	f.b.refetched(ztoc.Range{Start: f.pos, End: f.pos + int64(n)})
	f.pos += int64(n)
	f.b.fetchedBytes += int64(n)
	f.lastReceived = time.Now()
	c.stats.OriginBytes += int64(n)
	c.measure(f, n, awaited)
	return !f.unstored && (len(f.buf) == cap(f.buf) || f.smallPieces && f.pos%ztoc.SmallPiece == 0 || f.pos >= f.end)
}

// storeChunk writes the buffer to the store. Until that is done, joining readers copy from the buffer.
func (c *Chain) storeChunk(f *request) {
	st := f.b.cache.get()
	c.mu.Lock()
	buf, base, skip := f.buf, f.base, f.unstored || len(f.buf) == 0
	valid := without(ztoc.Range{Start: base, End: base + int64(len(buf))}, f.rejected)
	c.mu.Unlock()
	if skip {
		return
	}
	kept := st != nil
	for _, r := range valid { // rejected bytes must not be readable, even for a moment
		kept = kept && st.WriteAt(buf[r.Start-base:r.End-base], r.Start) == nil
	}
	c.event(Event{Kind: Arrived, Blob: f.b.ref, Range: ztoc.Range{Start: base, End: base + int64(len(buf))}, Class: f.class.String(), At: time.Now()})
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, r := range f.rejected {
		for _, written := range valid { // another request may have fetched the rest of the range again
			if bad := r.Intersect(written); st != nil && !bad.Empty() {
				st.Drop(bad)
			}
		}
	}
	f.b.unstored = !kept
	if kept {
		for w := range f.b.waiters {
			if w.storeOnly && w.deliver(base, buf) {
				f.b.finish(w, nil)
			}
		}
		f.base, f.buf, f.rejected = f.pos, f.buf[:0], nil // another request will refetch the rejected ranges
		f.release(ztoc.Range{Start: f.claimed.Start, End: f.base / blockSize * blockSize})
		return
	}
	f.unstored = true
	f.b.failStoreWaiters(ztoc.Range{Start: base, End: base + int64(len(buf))})
	f.release(f.claimed) // other processes would wait for data that is never stored
	c.stats.UnstoredBytes += int64(len(buf))
	if f.class == prefetch && !f.dead && !f.b.awaited(f.remaining()) {
		f.remove() // prefetching is useless without a cache
		f.cancel()
	}
}

// without returns the parts of r that lie outside all holes.
func without(r ztoc.Range, holes []ztoc.Range) []ztoc.Range {
	parts := []ztoc.Range{r}
	for _, hole := range holes {
		var next []ztoc.Range
		for _, p := range parts {
			next = addRange(next, ztoc.Range{Start: p.Start, End: max(p.Start, min(p.End, hole.Start))})
			next = addRange(next, ztoc.Range{Start: min(p.End, max(p.Start, hole.End)), End: p.End})
		}
		parts = next
	}
	return parts
}

// failStoreWaiters returns ErrNotKept to the waiters that need part of r to be stored.
func (b *blob) failStoreWaiters(r ztoc.Range) {
	for w := range b.waiters {
		if w.storeOnly && w.needs(r) {
			b.finish(w, ErrNotKept)
		}
	}
}
