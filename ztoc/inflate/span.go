package inflate

import (
	"errors"
	"sync"
)

// A scratch is the working memory of Span: the decoder's tables, and one buffer for the window and the first 32 KiB of
// output, so that matches into the window need no special case.
type scratch struct {
	d   decoder
	buf [2*windowSize + maxMatch + slack]byte
}

var scratches = sync.Pool{New: func() any { return new(scratch) }}

// Span decompresses from a Checkpoint until dst is full. bits is the checkpoint's Bits. src is the compressed data from
// byte In, or from byte In-1 if bits is not 0. window is the decompressed data before dst, of which only the last 32
// KiB matter. A span may continue into the next gzip member, in which case src includes the trailer and header between
// them. Checksums are not verified, and src need only be long enough to fill dst. The offset in an *Error is relative
// to src.
//
// It never writes outside dst; after an error dst may hold anything. Any number of goroutines may call it.
func Span(dst, src []byte, bits uint8, window []byte) error {
	window = window[max(0, len(window)-windowSize):]
	s := scratches.Get().(*scratch)
	defer scratches.Put(s)
	d := &s.d
	if err := d.openSpan(src, bits); err != nil {
		return err
	}
	defer func() { d.in, d.out = nil, nil }()

	// Decode the first 32 KiB into s.buf after the window, and the rest directly into dst.
	d.out = s.buf[:windowSize+min(len(dst), windowSize+maxMatch+slack)]
	copy(d.out[windowSize-len(window):], window)
	d.wp, d.lo, d.end = windowSize, windowSize-len(window), windowSize+min(len(dst), windowSize)
	err := d.fillSpan()
	n := copy(dst, d.out[windowSize:d.wp])
	if err != nil || n == len(dst) {
		return err
	}
	d.lo = max(0, d.lo-windowSize)
	d.out, d.wp, d.end = dst, n, len(dst)
	return d.fillSpan()
}

// Member inflates the start of the gzip member that src begins with until dst is full, as Span would.
func Member(dst, src []byte) error {
	pos := 0
	if c := readMember(byteReader(src, &pos)); c != "" {
		return &Error{Offset: int64(pos), Err: c}
	}
	err := Span(dst, src[pos:], 0, nil)
	if e := (*Error)(nil); errors.As(err, &e) {
		e.Offset += int64(pos)
	}
	return err
}

// A useScratch is the working memory of SpanUse.
type useScratch struct {
	d    decoder
	wide [2*windowSize + maxMatch + slack]uint16
	seen [1 << 16]byte // seen[v] is 1 if the value v occurs in the output
}

var useScratches = sync.Pool{New: func() any {
	t := new(useScratch)
	markWindow(t.wide[:]) // needed only once, because decoding writes after the window
	return t
}}

// SpanUse determines which bytes of its 32 KiB window a span of n decompressed bytes refers to, without needing their
// values. It sets used[i] to 1 if byte i is referenced, and to 0 otherwise. src, bits and errors are as for Span,
// except that SpanUse detects neither corruption after the first 32 KiB of output nor references before the start of
// the data.
func SpanUse(used *[32 << 10]byte, n int64, src []byte, bits uint8) error {
	t := useScratches.Get().(*useScratch)
	defer useScratches.Put(t)
	d := &t.d
	if err := d.openSpan(src, bits); err != nil {
		return err
	}
	defer func() { d.in, d.wide = nil, nil }()
	d.wide, d.wp, d.lo, d.end = t.wide[:], windowSize, 0, windowSize+int(min(n, windowSize))
	if err := d.fillSpan(); err != nil {
		return err
	}
	clear(t.seen[marker:])
	for rest := t.wide[windowSize:d.end]; len(rest) > 0; { // the last match may extend past d.end
		some := rest[:min(len(rest), 16)]
		if len(some) < 16 || hasMarker(some) {
			for _, v := range some {
				t.seen[v] = 1 // recording plain bytes too avoids a branch
			}
		}
		rest = rest[len(some):]
	}
	copy(used[:], t.seen[marker:])
	return nil
}

// openSpan makes d ready to inflate a span.
func (d *decoder) openSpan(src []byte, bits uint8) error {
	d.restart(nil, 0)
	d.in = src
	if bits > 0 {
		if bits > 7 || len(src) == 0 {
			return &Error{Offset: 0, Err: BadBits}
		}
		d.bb, d.nb, d.pos = uint64(src[0]>>(8-bits)), uint(bits), 1
	}
	return nil
}

// fillSpan decodes until d.wp reaches d.end, across the ends of members.
func (d *decoder) fillSpan() error {
	for d.wp < d.end {
		if d.stage == atBlock && d.last {
			d.align()
			at := min(len(d.in), d.pos+8)
			if c := d.nextMember(); c != "" {
				return &Error{Offset: int64(at), Err: c}
			}
		}
		switch d.run() {
		case needInput:
			return &Error{Offset: int64(len(d.in)), Err: Truncated}
		case isBad:
			return &Error{Offset: int64(d.consumed()), Err: d.cause}
		case blockEnd, lastEnd, isFull:
		}
	}
	return nil
}

// nextMember skips the trailer at the current position and reads the next member's header.
func (d *decoder) nextMember() Cause {
	d.pos = min(len(d.in), d.pos+8)
	c := readMember(byteReader(d.in, &d.pos))
	d.reset()
	d.lo = d.wp
	return c
}

// byteReader returns a function that yields the bytes of b from *pos on, advancing *pos.
func byteReader(b []byte, pos *int) func() (byte, bool) {
	return func() (byte, bool) {
		if *pos == len(b) {
			return 0, false
		}
		*pos++
		return b[*pos-1], true
	}
}
