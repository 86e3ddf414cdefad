package memnet

import (
	"bytes"
	"io"
	"syscall"
	"time"
)

const (
	segmentSize   = 16 << 10
	sendBuffer    = 64 << 10
	receiveBuffer = 128 << 10
	maxInFlight   = 16 << 20 // bounds memory on a link that has latency but no rate
)

// A stream is one direction of a connection. Callers of its methods hold Network.mu.
type stream struct {
	from, to       *Host
	reader, writer endpoint

	data     bytes.Buffer // written and not yet read: first the arrived bytes, then those in flight, then the unsent ones
	arrived  int
	inFlight int
	busy     bool // a segment is queued on the links

	eofSent, eofArrived bool
	refused             bool // the writer has learned that the reader has closed
	wasReset            bool
}

func newStream(from, to *Host) *stream {
	s := &stream{from: from, to: to}
	s.reader.changed.L, s.writer.changed.L = &from.net.mu, &from.net.mu
	return s
}

func (s *stream) unsent() int { return s.data.Len() - s.arrived - s.inFlight }

func (s *stream) read(p []byte) (int, error) {
	for {
		switch err := s.reader.err(); {
		case err != nil:
			return 0, err
		case s.wasReset:
			return 0, syscall.ECONNRESET
		case s.arrived > 0 || len(p) == 0:
			n := copy(p, s.data.Next(min(len(p), s.arrived)))
			s.arrived -= n
			s.transmit()
			return n, nil
		case s.eofArrived && s.inFlight == 0:
			return 0, io.EOF
		}
		s.reader.wait()
	}
}

func (s *stream) write(p []byte) (written int, _ error) {
	for written < len(p) {
		switch err := s.writer.err(); {
		case err != nil:
			return written, err
		case s.wasReset:
			return written, syscall.ECONNRESET
		case s.refused:
			return written, syscall.EPIPE
		case s.unsent() >= sendBuffer:
			s.writer.wait()
		default:
			n := min(len(p)-written, sendBuffer)
			s.data.Write(p[written : written+n])
			written += n
			s.transmit()
		}
	}
	return written, nil
}

// transmit sends the next segment or the end of the stream, if it can. It is called after each change that may allow that.
func (s *stream) transmit() {
	n := s.from.net
	if s.busy || s.wasReset || n.separated(s.from, s.to) {
		return
	}
	if s.unsent() == 0 || s.refused {
		s.sendEOF()
		return
	}
	if s.arrived >= receiveBuffer || s.inFlight >= maxInFlight {
		return
	}
	size := min(s.unsent(), segmentSize)
	s.busy, s.inFlight = true, s.inFlight+size
	if s.unsent() < sendBuffer {
		s.writer.changed.Broadcast()
	}
	s.after(s.from.reserve(s.to, size), func() {
		s.busy = false
		s.after(s.from.latencyTo(s.to), func() { s.deliver(size) })
		s.transmit()
	})
}

func (s *stream) deliver(size int) {
	s.inFlight, s.arrived = s.inFlight-size, s.arrived+size
	if s.reader.closed {
		s.refuse()
	}
	s.reader.changed.Broadcast()
	s.transmit()
}

func (s *stream) sendEOF() {
	if !s.writer.closed || s.eofSent {
		return
	}
	s.eofSent = true
	s.after(s.from.latencyTo(s.to), func() {
		s.eofArrived = true
		s.reader.changed.Broadcast()
	})
}

// refuse tells the writer that its data has reached a closed socket.
func (s *stream) refuse() {
	s.after(s.to.latencyTo(s.from), func() {
		s.refused = true
		s.writer.changed.Broadcast()
	})
}

func (s *stream) closeWriter() {
	s.writer.close()
	s.transmit()
	s.forgetIfClosed()
}

// closeReader discards the unread data. That makes room for the next segment, whose arrival makes the writer fail.
func (s *stream) closeReader() {
	s.reader.close()
	s.data.Next(s.arrived)
	s.arrived = 0
	s.transmit()
	s.forgetIfClosed()
}

func (s *stream) forgetIfClosed() {
	if s.reader.closed && s.writer.closed {
		delete(s.from.net.streams, s)
	}
}

func (s *stream) reset() {
	s.wasReset = true
	s.reader.changed.Broadcast()
	s.writer.changed.Broadcast()
}

// after is Network.after without a timer for what takes no time.
func (s *stream) after(d time.Duration, f func()) {
	if d <= 0 {
		f()
		return
	}
	s.from.net.after(d, f)
}
