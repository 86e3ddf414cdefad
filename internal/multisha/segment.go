package multisha

import (
	"crypto/sha256"
	"hash"
	"io"
	"slices"
)

// A Segment is a range of a message with the hash states at both ends. It has no exported fields or methods, so a public
// type can embed it.
type Segment struct {
	start, end int64
	from, to   state
	last       bool // true for the final segment; its end state includes the padding and equals the digest
}

func (s Segment) segment() Segment { return s }

// State returns the state of h, which is from sha256.New, after its last whole block.
func State(h hash.Hash) [sha256.Size]byte {
	s, _ := save(h, new([marshaledSize]byte))
	return s.encode()
}

// Split divides a message of size bytes into len(states)+1 segments. states[i] is the message's State at offset (i+1)·step. Each
// such offset must be a multiple of the block size and less than size. The states need not be trusted: if all segments match, the
// message has the given digest.
func Split(size, step int64, states [][sha256.Size]byte, digest [sha256.Size]byte) []Segment {
	list := make([]Segment, 0, len(states)+1)
	next := Segment{from: initial}
	for _, s := range states {
		next.end, next.to = next.start+step, decodeState(s)
		list = append(list, next)
		next = Segment{start: next.end, from: next.to}
	}
	next.end, next.to, next.last = size, decodeState(digest), true
	return append(list, next)
}

// MinBuffer is the smallest buffer that Verify accepts.
const MinBuffer = maxLanes * 4 * blockSize

// Verify reports whether hashing each segment from its start state produces its end state. It hashes Lanes() segments at a time,
// using buf as the read buffer. The function open returns a reader for the message, starting at off. A message that ends early does
// not match.
func Verify[S interface{ segment() Segment }](segments []S, open func(off int64) io.Reader, buf []byte) (bool, error) {
	list := make([]Segment, len(segments))
	for i, s := range segments {
		list[i] = s.segment()
	}
	return native.verify(list, open, buf)
}

func (k *kernelSet) verify(segments []Segment, open func(off int64) io.Reader, buf []byte) (bool, error) {
	e := &engine{kernelSet: k}
	for group := range slices.Chunk(segments, k.lanes()) {
		if ok, err := e.verifyGroup(group, open, buf); !ok {
			return false, err
		}
	}
	return true, nil
}

// A segmentReader tracks the progress of hashing a segment. Its fields start and from hold the current offset and state.
type segmentReader struct {
	Segment
	r io.Reader
}

func (e *engine) verifyGroup(group []Segment, open func(off int64) io.Reader, buf []byte) (bool, error) {
	share := len(buf) / len(group) &^ (blockSize - 1)
	var active []*segmentReader
	for _, s := range group {
		active = append(active, &segmentReader{s, open(s.start)})
	}
	var states []*state
	var data [][]byte
	for len(active) > 0 {
		n := share
		for _, s := range active {
			n = int(min(int64(n), (s.end-s.start)&^(blockSize-1)))
		}
		states, data = states[:0], data[:0]
		for lane, s := range active {
			p := buf[lane*share:][:n]
			if ok, err := s.read(p); !ok {
				return false, err
			}
			states, data = append(states, &s.from), append(data, p)
		}
		e.advance(states, data, n)

		unfinished := active[:0]
		for _, s := range active {
			if s.end-s.start >= blockSize {
				unfinished = append(unfinished, s)
			} else if ok, err := e.finish(s, buf); !ok {
				return false, err
			}
		}
		active = unfinished
	}
	return true, nil
}

// read fills p. It returns false without an error if the message ends before that.
func (s *segmentReader) read(p []byte) (bool, error) {
	_, err := io.ReadFull(s.r, p)
	s.start += int64(len(p))
	if err == io.EOF || err == io.ErrUnexpectedEOF {
		return false, nil
	}
	return err == nil, err
}

// finish reports whether s has reached its expected end state. For the last segment, it first hashes the incomplete final block.
func (e *engine) finish(s *segmentReader, buf []byte) (bool, error) {
	if s.last {
		tail := buf[:s.end-s.start]
		if ok, err := s.read(tail); !ok {
			return false, err
		}
		e.advanceOne(&s.from, appendPadding(tail, s.end))
	}
	return s.from == s.to && s.Segment != Segment{}, nil // a zero Segment never matches
}
