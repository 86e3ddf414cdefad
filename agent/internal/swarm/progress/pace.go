package progress

import (
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/peer"
)

// A Pace measures how fast a node receives data that its peers have ready. Concurrent streams share the node's link, so the time in
// which several of them wait counts once. The time is a lower bound: a stream that delivers ends the others' waits too.
type Pace struct {
	bytes  atomic.Int64
	waited atomic.Int64 // nanoseconds
	until  atomic.Int64 // when the latest wait ended, in nanoseconds since clockStart
}

var clockStart = time.Now()

// Next returns a stream's next event, and counts the wait for it.
func (p *Pace) Next(s *peer.Stream) (peer.Event, error) {
	bytesBefore, waitedBefore := s.Pace()
	e, err := s.Next()
	bytes, waited := s.Pace()
	p.add(bytes-bytesBefore, waited-waitedBefore)
	return e, err
}

// add counts bytes whose wait ends now.
func (p *Pace) add(bytes int64, waited time.Duration) {
	if bytes == 0 && waited == 0 {
		return
	}
	now := int64(time.Since(clockStart))
	if previous := p.until.Swap(now); previous != 0 {
		waited = min(waited, max(0, time.Duration(now-previous)))
	}
	p.bytes.Add(bytes)
	p.waited.Add(int64(waited))
}
