package peer

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/ztoc"
)

// An EventKind is what Next has to say.
type EventKind uint8

// The kinds of Event.
const (
	// Bytes: Event.Data is what the blob has at Event.Range, if the parent is honest.
	Bytes EventKind = iota + 1
	// Missing: the parent will not bring Event.Ranges. Ask somebody else.
	Missing
	// Done: nothing more comes for this Want; all of it was Bytes or Missing.
	Done
	// Refused: nothing comes for this Want, because of Event.Err (ErrNotHere, ErrDenied, ErrBusy).
	Refused
	// Waiting: the parent lives and has nothing to send now.
	Waiting
)

// An Event is one thing that a parent said.
type Event struct {
	Kind   EventKind
	Want   uint32 // number of the Want it belongs to; 0 with Waiting
	Digest ztoc.Digest
	Range  ztoc.Range
	Data   []byte // valid until the next call of Next
	Ranges []ztoc.Range
	Err    error
}

// A Stream is a child's connection to one parent. One goroutine may call Next while another calls Want or Close.
type Stream struct {
	host   Host
	conn   *session
	c      *Client
	unbind func() bool // ends what ties the stream to the context of Open
	ctx    context.Context
	buf    []byte // of Next; FrameSize
	head   [headerSize]byte

	rate     meter     // used by Next only
	heard    time.Time // when the deadline for reading was set; used by Next only
	passed   time.Time // see gate.wait; used by Next only
	prefetch bool

	writing await.Mutex // held while a frame is written
	mu      sync.Mutex
	last    uint32
	wants   map[uint32]*asked
	closed  bool
	err     error // what ended Next; used by Next only
}

// asked is a Want at the child.
type asked struct {
	digest ztoc.Digest
	ranges []ztoc.Range
	unit   int64 // of the pieces that they come in
	left   int64 // bytes that may still come: more is a parent that sends things twice
}

// Host is the parent.
func (s *Stream) Host() Host { return s.host }

// Want asks for ranges of a blob, in any order. What comes of it bears the number that is returned. At most MaxRanges
// ranges after merging, and MaxPieces pieces.
func (s *Stream) Want(d ztoc.Digest, ranges []ztoc.Range) (uint32, error) {
	return s.want(kindWant, nil, d, ranges)
}

// WantSoon is Want for what all hosts need soon: it comes in smaller pieces, each when the parent has it.
func (s *Stream) WantSoon(d ztoc.Digest, ranges []ztoc.Range) (uint32, error) {
	return s.want(kindSoon, nil, d, ranges)
}

// Bring is Want for one range, which the parent fetches if it lacks it and can.
func (s *Stream) Bring(d ztoc.Digest, ranges []ztoc.Range) (uint32, error) {
	return s.want(kindBring, nil, d, ranges)
}

// want writes a Want, or what is like one, behind prefix.
func (s *Stream) want(kind byte, prefix []byte, d ztoc.Digest, ranges []ztoc.Range) (uint32, error) {
	ranges, err := normal(ranges)
	if err != nil {
		return 0, err
	}
	if len(ranges) == 0 || len(ranges) > MaxRanges {
		return 0, fmt.Errorf("peer: invalid request for %d ranges", len(ranges))
	}
	unit := unitOf(kind)
	if _, err := newCut(ranges, unit); err != nil {
		return 0, err
	}
	body, err := appendDigest(nil, d)
	if err != nil {
		return 0, err
	}
	w := &asked{digest: d, ranges: ranges, unit: unit}
	for _, r := range ranges {
		w.left += r.Len()
	}
	s.mu.Lock()
	s.last++
	id := s.last
	s.wants[id] = w // before it is sent: the answer may be quicker than this goroutine
	s.mu.Unlock()
	return id, s.write(append(prefix, frame(header{kind: kind, want: id}, appendRanges(body, ranges))...))
}

func (s *Stream) write(b []byte) error {
	s.writing.Lock()
	defer s.writing.Unlock()
	s.conn.SetWriteDeadline(time.Now().Add(s.c.o.Stall))
	if _, err := s.conn.Write(b); err != nil {
		return s.failure(err)
	}
	return nil
}

// Close ends the stream. What was wanted and has not come will not come.
func (s *Stream) Close() error {
	s.mu.Lock()
	closed := s.closed
	s.closed = true
	s.mu.Unlock()
	if closed {
		return nil
	}
	s.unbind()
	s.c.forget(s)
	return s.conn.Close()
}

// failure says what an error of the connection means.
func (s *Stream) failure(err error) error {
	s.mu.Lock()
	closed, open := s.closed, len(s.wants)
	s.mu.Unlock()
	switch {
	case s.ctx.Err() != nil:
		err = context.Cause(s.ctx)
	case closed:
		err = ErrClosed
	case errors.Is(err, os.ErrDeadlineExceeded):
		err = fmt.Errorf("%w: nothing for %v (%w)", ErrSlow, s.c.o.Stall, os.ErrDeadlineExceeded)
	case errors.Is(err, ErrSlow), errors.Is(err, ErrProtocol), errors.Is(err, ErrBusy):
	default:
		err = fmt.Errorf("%w with %d requests pending: %w", ErrTruncated, open, err)
	}
	return fmt.Errorf("%s: %w", s.host, err)
}

// Next waits for what the parent says next. Errors are final: ErrTruncated, ErrSlow, ErrProtocol, ErrBusy, ErrClosed, or that of Open's
// context.
func (s *Stream) Next() (Event, error) {
	if s.err != nil {
		return Event{}, s.err
	}
	e, err := s.next()
	if err != nil {
		s.err = s.failure(err)
		s.c.ended(s, s.err)
		return Event{}, s.err
	}
	return e, nil
}

func (s *Stream) next() (Event, error) {
	if s.prefetch {
		s.c.demand.wait(s.ctx, &s.passed)
	}
	h, err := s.header()
	if err != nil {
		return Event{}, err
	}
	var w *asked
	if h.want != 0 {
		s.mu.Lock()
		w = s.wants[h.want]
		if h.kind == kindEnd || h.kind == kindRefused {
			delete(s.wants, h.want)
		}
		s.mu.Unlock()
		if w == nil {
			return Event{}, fmt.Errorf("%w: frame for unknown request %d", ErrProtocol, h.want)
		}
	}
	switch h.kind {
	case kindData:
		r := ztoc.Range{Start: int64(h.offset), End: int64(h.offset) + int64(h.length)}
		if w.left -= r.Len(); w.left < 0 || !holds(w.ranges, r) {
			return Event{}, fmt.Errorf("%w: %v was not requested, or was sent twice", ErrProtocol, r)
		}
		data := s.buf[:h.length]
		if err := s.read(data, true); err != nil {
			return Event{}, err
		}
		s.rate.more = r.End%w.unit != 0 && holds(w.ranges, ztoc.Range{Start: r.End, End: r.End + 1})
		s.c.counts.bytes.Add(int64(h.length))
		return Event{Kind: Bytes, Want: h.want, Digest: w.digest, Range: r, Data: data}, nil
	case kindMissing:
		body, err := readPayload(readerFunc(func(p []byte) (int, error) { return len(p), s.read(p, true) }), h.length)
		if err != nil {
			return Event{}, err
		}
		ranges, err := parseRanges(body)
		if err != nil {
			return Event{}, err
		}
		for _, r := range ranges {
			if !holds(w.ranges, r) {
				return Event{}, fmt.Errorf("%w: %v was reported missing but never requested", ErrProtocol, r)
			}
		}
		s.rate.more = false
		return Event{Kind: Missing, Want: h.want, Digest: w.digest, Ranges: ranges}, nil
	case kindEnd:
		return Event{Kind: Done, Want: h.want, Digest: w.digest}, nil
	case kindRefused:
		if w == nil {
			return Event{}, fmt.Errorf("%w: the connection was refused", cause(h.offset))
		}
		return Event{Kind: Refused, Want: h.want, Digest: w.digest, Err: fmt.Errorf("%s: %w", s.host, cause(h.offset))}, nil
	case kindBeat:
		return Event{Kind: Waiting}, nil
	}
	return Event{}, fmt.Errorf("%w: a parent sent frame kind %d", ErrProtocol, h.kind)
}

func (s *Stream) header() (header, error) {
	if err := s.read(s.head[:], s.rate.more); err != nil {
		return header{}, err
	}
	return parseHeader(s.head[:])
}

type readerFunc func(p []byte) (int, error)

func (f readerFunc) Read(p []byte) (int, error) { return f(p) }

// read fills p. Anything must arrive within Stall, and the bytes of a piece that is under way at the minimum rate.
func (s *Stream) read(p []byte, underWay bool) error {
	o := s.c.o
	for n, excused := 0, 0; n < len(p); {
		start := time.Now()
		if start.Sub(s.heard) > o.Stall/8 { // setting it costs as much as decrypting some KiB
			s.conn.SetReadDeadline(start.Add(o.Stall))
			s.heard = start
		}
		s.conn.expect(len(p) - n)
		k, err := s.conn.Read(p[n:])
		n += k
		took := time.Since(start)
		var slow error
		if underWay && s.rate.add(k, took) >= o.Window {
			if least := s.c.minRate(); s.rate.slow(least) {
				slow = fmt.Errorf("%w: under %d bytes/s for %v", ErrSlow, least, o.Window)
			}
		}
		late := errors.Is(err, os.ErrDeadlineExceeded) || slow != nil && err == nil
		switch {
		case late && excused < MaxExcused && s.c.starved(start.Add(min(took, o.Stall))):
			excused++
		case slow != nil:
			return slow
		case err == io.EOF && n < len(p):
			return io.ErrUnexpectedEOF
		case err != nil && n < len(p):
			return err
		}
	}
	return nil
}

// A meter finds parents that trickle: it looks at the time spent waiting for bytes of a piece that the parent has begun.
type meter struct {
	more  bool // the piece goes on with the next frame, so the time until then counts
	bytes int64
	time  time.Duration

	allBytes, allTime atomic.Int64 // since the stream began
}

// Pace is how many bytes came of pieces that the parent had begun to send, and how long this end waited for them in all. What a parent waits
// for itself is not in it: so it tells slow parents from those that have nothing yet. It may be called from any goroutine.
func (s *Stream) Pace() (bytes int64, waited time.Duration) {
	return s.rate.allBytes.Load(), time.Duration(s.rate.allTime.Load())
}

// add counts bytes, and says how long this end has waited in the window so far.
func (m *meter) add(n int, took time.Duration) time.Duration {
	m.bytes += int64(n)
	m.time += took
	m.allBytes.Add(int64(n))
	m.allTime.Add(int64(took))
	return m.time
}

// slow ends the window, and says whether less than least bytes came in each second of it.
func (m *meter) slow(least int64) bool {
	slow := float64(m.bytes) < float64(least)*m.time.Seconds()
	m.bytes, m.time = 0, 0
	return slow
}
