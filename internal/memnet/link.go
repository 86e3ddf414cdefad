package memnet

import "time"

// A Link connects a host to the network. Rates are in bytes per second, and 0 means unlimited.
type Link struct {
	// Rate limits all connections together, in each direction separately.
	Rate int64
	// ConnRate limits what the host sends on each connection. For an HTTP/1.1 server, that is a limit per response.
	ConnRate int64
	// Latency is the one-way delay of this link. The delay between two hosts is the sum of theirs.
	Latency time.Duration
}

// A Host is a node of a Network. It implements seam.Sockets.
type Host struct {
	net      *Network
	name     string
	link     Link
	up, down queue
}

// SetLink changes the host's link. Open connections use it from their next segment on.
func (h *Host) SetLink(l Link) {
	h.net.mu.Lock()
	defer h.net.mu.Unlock()
	h.link = l
}

// latencyTo returns the one-way delay to a host. The caller holds Network.mu.
func (h *Host) latencyTo(to *Host) time.Duration {
	if h == to {
		return 0
	}
	return h.link.Latency + to.link.Latency
}

// reserve queues a segment on both links, and returns the time until they have carried it. The caller holds Network.mu.
func (h *Host) reserve(to *Host, size int) time.Duration {
	if h == to {
		return 0
	}
	return max(h.up.add(size, h.link.Rate), to.down.add(size, to.link.Rate), transferTime(size, h.link.ConnRate))
}

// A queue is one direction of a link. It carries segments in the order in which they were added.
type queue struct{ idleAt time.Time }

// add returns the time until the queue has carried a new segment.
func (q *queue) add(size int, rate int64) time.Duration {
	now := time.Now()
	wait := max(q.idleAt.Sub(now), 0) + transferTime(size, rate)
	q.idleAt = now.Add(wait)
	return wait
}

func transferTime(size int, rate int64) time.Duration {
	if rate <= 0 {
		return 0
	}
	return time.Duration(size) * time.Second / time.Duration(rate)
}
