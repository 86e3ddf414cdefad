//go:build stagecap

package stagecap

import (
	"strconv"
	"time"
)

var rate string // bytes per second; the linker sets it

var bytesPerSecond, _ = strconv.ParseFloat(rate, 64)

func duration(n int) time.Duration {
	return time.Duration(float64(n) / bytesPerSecond * float64(time.Second))
}

// Work takes as long as one core would for n bytes.
func Work(n int) {
	if bytesPerSecond > 0 {
		time.Sleep(duration(n))
	}
}

// A Stream caps one connection. Its socket's buffer fills while the reader does something else.
type Stream struct{ due time.Time }

// Received waits until n more bytes can have arrived.
func (s *Stream) Received(n int) {
	if bytesPerSecond <= 0 {
		return
	}
	const buffer = 1 << 20
	if earliest := time.Now().Add(-duration(buffer)); s.due.IsZero() {
		s.due = time.Now()
	} else if s.due.Before(earliest) {
		s.due = earliest
	}
	s.due = s.due.Add(duration(n))
	time.Sleep(time.Until(s.due))
}
