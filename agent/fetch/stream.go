package fetch

import (
	"context"
	"io"

	"github.com/muster-hpc/muster/ztoc"
)

// streamRead is the most one Read of a stream waits for, in bytes.
const streamRead = 256 << 10

// A stream reads a whole blob in order.
type stream struct {
	c      *Chain
	b      *blob
	ctx    context.Context
	cancel context.CancelFunc
	group  *requestGroup
	pos    int64 // next byte to read; written by the reader under Chain.mu

	// Guarded by Chain.mu.
	started bool  // a request has been answered
	planned int64 // fillWindow has requested everything before this offset
}

// parallel reports whether streams of b use several requests at once. The store holds what arrives out of order.
func (c *Chain) parallel(b *blob) bool {
	return c.o.Window >= 2*minSegment && b.ref.Size > 2*minSegment && c.o.Requests-c.o.Reserved > 1 &&
		!b.unstored && !b.noRanges && b.cache.get() != nil
}

// fillWindow requests the segments ahead of the reader, up to two for each connection. The caller holds Chain.mu.
func (s *stream) fillWindow() {
	c, b := s.c, s.b
	if !s.started || s.group.cancelled || c.closed || !c.parallel(b) {
		return
	}
	segment := c.segment()
	limit := s.pos + min(c.o.Window, 2*int64(c.width(streaming))*segment)
	for s.planned = max(s.planned, s.pos); s.planned < b.ref.Size && s.planned+segment <= limit; s.planned += segment {
		for _, gap := range b.cache.get().Missing(ztoc.Range{Start: s.planned, End: min(s.planned+segment, b.ref.Size)}) {
			c.cover(b, gap, streaming, coverOptions{stream: s, group: s.group, storeOnly: true})
		}
	}
	c.dispatch()
}

// Stream reads the whole blob in offset order and stores it on the way. Parts that the store has are read from there
// and not fetched again; the rest comes in few, long requests that run ahead of the reader. The bytes are not verified:
// the caller hashes the whole, and calls Reject for all of it when it does not match. Close must be called; the
// requests are cancelled then, or when ctx is done.
func (c *Chain) Stream(ctx context.Context, ref ztoc.BlobRef) (io.ReadCloser, error) {
	b, err := c.blob(ref, ztoc.Range{})
	if err != nil {
		return nil, err
	}
	s := &stream{c: c, b: b, group: &requestGroup{}}
	s.ctx, s.cancel = context.WithCancel(ctx)
	context.AfterFunc(s.ctx, func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		s.group.cancelled = true
		c.abandon(b, ztoc.Range{End: ref.Size})
		c.dispatch()
	})
	// Send the first request now instead of at the first Read, so that its latency overlaps with that of other layers.
	c.mu.Lock()
	defer c.mu.Unlock()
	first := ztoc.Range{End: min(1, ref.Size)}
	if st := b.cache.get(); st != nil {
		if m := st.Missing(ztoc.Range{End: ref.Size}); len(m) > 0 {
			first = ztoc.Range{Start: m[0].Start, End: m[0].Start + 1}
		} else {
			first = ztoc.Range{}
		}
	}
	if !c.closed && first.Start < c.o.Ahead {
		c.cover(b, first, streaming, coverOptions{stream: s, group: s.group, storeOnly: true})
		c.dispatch()
	}
	return s, nil
}

// Read blocks until it has filled p, or the first 256 KiB of p.
func (s *stream) Read(p []byte) (int, error) {
	n := min(int64(len(p)), streamRead, s.b.ref.Size-s.pos)
	if n == 0 {
		if s.pos == s.b.ref.Size {
			return 0, io.EOF
		}
		return 0, nil
	}
	if err := s.c.read(s.ctx, s.b, readTarget{p: p[:n], off: s.pos}, []ztoc.Range{{Start: s.pos, End: s.pos + n}}, streaming, s); err != nil {
		return 0, err
	}
	if s.pos+n == s.b.ref.Size {
		s.awaitStored()
	}
	s.c.mu.Lock()
	s.pos += n
	s.fillWindow()
	for _, f := range s.b.requests {
		if f.stream == s {
			f.notify()
		}
	}
	s.c.mu.Unlock()
	return int(n), nil
}

// awaitStored waits for the data that the reader has got ahead of the store. What the caller does next, such as sealing or
// rejecting the blob, then applies to all of it.
func (s *stream) awaitStored() {
	s.c.mu.Lock()
	var ending []<-chan struct{}
	for _, f := range s.b.requests {
		if f.state == running && f.remaining().Empty() {
			ending = append(ending, f.ctx.Done())
		}
	}
	s.c.mu.Unlock()
	for _, ended := range ending {
		select {
		case <-ended:
		case <-s.ctx.Done():
		}
	}
}

func (s *stream) Close() error {
	s.cancel()
	return nil
}
