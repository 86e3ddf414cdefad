package progress

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/peer"
)

// A Pace measures how fast a node receives data that its peers have ready, from all of them and from each.
type Pace struct {
	meter
	peers sync.Map // name → *meter
}

// A meter adds up streams. They share a link, so the time in which several of them wait counts once. The time is a lower bound: a stream
// that delivers ends the others' waits too.
type meter struct {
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
	p.of(s.Host().Name).add(bytes-bytesBefore, waited-waitedBefore)
	return e, err
}

func (p *Pace) of(name string) *meter {
	m, ok := p.peers.Load(name)
	if !ok {
		m, _ = p.peers.LoadOrStore(name, new(meter))
	}
	return m.(*meter)
}

// minSample is the bytes from which a peer's rate says something about the network.
const minSample = 1 << 20

// byPeer returns the totals of each peer.
func (p *Pace) byPeer() map[string]control.PeerWork {
	all := map[string]control.PeerWork{}
	for key, value := range p.peers.Range {
		name, m := key.(string), value.(*meter)
		all[name] = control.PeerWork{Host: name, Waited: time.Duration(m.waited.Load()), Bytes: m.bytes.Load()}
	}
	return all
}

// slowestPeer returns the peer that was waited for longest since an earlier result of byPeer, which may be nil.
func (p *Pace) slowestPeer(since map[string]control.PeerWork) (slowest control.PeerWork) {
	all := p.byPeer()
	for name, w := range all {
		w.Waited, w.Bytes = w.Waited-since[name].Waited, w.Bytes-since[name].Bytes
		if w.Waited > slowest.Waited {
			slowest = w
		}
	}
	for name, w := range all {
		if slowest.Waited > 0 && name != slowest.Host && w.Bytes >= minSample && w.Waited > 0 {
			slowest.OthersRate = max(slowest.OthersRate, float64(w.Bytes)/w.Waited.Seconds())
		}
	}
	return slowest
}

// add counts bytes whose wait ends now.
func (m *meter) add(bytes int64, waited time.Duration) {
	if bytes == 0 && waited == 0 {
		return
	}
	now := int64(time.Since(clockStart))
	if previous := m.until.Swap(now); previous != 0 {
		waited = min(waited, max(0, time.Duration(now-previous)))
	}
	m.bytes.Add(bytes)
	m.waited.Add(int64(waited))
}
