package ztoc

import (
	"fmt"
	"io"

	"github.com/muster-hpc/muster/ztoc/inflate"
)

// How each kind of blob is inflated, and where its spans are cut meanwhile.

// A source is an inflated layer.
type source interface {
	// next returns data that stays as it is until the next call, or an error, io.EOF at the layer's end.
	next() ([]byte, error)
	// close is called when no more is wanted.
	close()
}

func (l *layer) source(f Format, blob io.Reader) source {
	switch f {
	case FormatGzip:
		return l.gzipSpans(blob)
	case FormatZstd:
		return newZstdSpans(l, blob)
	}
	return &tarSpans{l: l, r: blob, buf: make([]byte, bufferSize)}
}

// An arrivingBlob tells an inflate.Reader when it can read without waiting.
type arrivingBlob struct {
	io.Reader
	l *layer
}

// Buffered returns a lower bound: each waiting buffer has at least one byte.
func (b arrivingBlob) Buffered() int { return len(b.l.in) }

// gzipSpans inflates gzip and cuts spans at its checkpoints.
func (l *layer) gzipSpans(blob io.Reader) *gzipReader {
	var z *inflate.Reader
	cutter := gzipCutter{size: l.o.SpanSize, open: &l.spans.open}
	o := inflate.Options{Interval: l.o.SpanSize + 1, Cores: l.o.Cores}
	if l.soci.active {
		o.Interval = 1 // the two tables choose different checkpoints
	}
	o.OnCheckpoint = func(c inflate.Checkpoint, window []byte) error {
		if z.MaxBlock() > l.o.MaxBlock {
			l.giveUp()
		}
		if l.noRestart {
			return nil
		}
		l.soci.addCheckpoint(c, window)
		finished, ok := cutter.advance(c, window)
		if !ok {
			return nil
		}
		return l.cut(finished)
	}
	l.ahead = o.ReadAhead()
	z = inflate.NewReader(arrivingBlob{blob, l}, o)
	return &gzipReader{l, z}
}

// A gzipCutter chooses the checkpoints of one table. Like SOCI, it cuts where more than size bytes have been inflated since the last.
type gzipCutter struct {
	size  int64
	open  *cut
	begun bool
}

// advance begins a new span at c if one is due. It returns the span that this has finished, if any.
func (g *gzipCutter) advance(c inflate.Checkpoint, window []byte) (finished cut, ok bool) {
	if g.begun && c.Out-g.open.out.Start <= g.size {
		return cut{}, false
	}
	finished, ok = *g.open, g.begun
	finished.blob.End, finished.out.End = c.In, c.Out
	next := cut{blob: Range{Start: c.In}, out: Range{Start: c.Out}, bits: c.Bits}
	if c.Bits > 0 {
		next.blob.Start--
	}
	if len(window) > 0 {
		next.window = windowBuffers.Get().(*[windowSize]byte)
		n := copy(next.window[windowSize-len(window):], window)
		clear(next.window[:windowSize-n])
	}
	*g.open, g.begun = next, true
	return finished, ok
}

// gzipReader looks for blocks too large to restart in.
type gzipReader struct {
	l *layer
	z *inflate.Reader
}

func (g *gzipReader) next() ([]byte, error) {
	b, err := g.z.Next()
	if g.z.MaxBlock() > g.l.o.MaxBlock {
		g.l.giveUp()
	}
	if err != nil && err != io.EOF && !g.l.broken {
		err = fmt.Errorf("%w: gzip: %w", ErrInvalid, err)
	}
	return b, err
}

func (g *gzipReader) close() { g.z.Close() }

// lastCut ends the span that is open when the blob ends.
func (l *layer) lastCut(f Format, size int64) error {
	s := l.spans.open
	l.spans.open.window = nil
	switch f {
	case FormatGzip:
		s.blob.End = l.taken
		l.soci.addLast(l.taken, size)
	case FormatZstd:
		if s.out.Start == size {
			return nil // nothing but empty frames since the last cut
		}
	case FormatTar:
		s.blob.End = l.taken
		if s.blob.Empty() {
			return nil
		}
	}
	s.out.End = size
	return l.cut(s)
}

// tarSpans cuts a plain tar on a grid.
type tarSpans struct {
	l   *layer
	r   io.Reader
	buf []byte
	pos int64
}

func (t *tarSpans) close() {}

func (t *tarSpans) next() ([]byte, error) {
	n, err := t.r.Read(t.buf)
	t.pos += int64(n)
	open := &t.l.spans.open
	for t.pos-open.out.Start >= t.l.o.SpanSize {
		s := *open
		s.out.End = s.out.Start + t.l.o.SpanSize
		s.blob = s.out
		if err := t.l.cut(s); err != nil {
			return t.buf[:n], err
		}
		*open = cut{blob: Range{Start: s.blob.End}, out: Range{Start: s.out.End}}
	}
	return t.buf[:n], err
}
