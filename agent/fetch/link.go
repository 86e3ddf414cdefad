package fetch

import (
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	// minRateSample is the smallest response that gives a useful sample of the transfer rate.
	minRateSample = 256 << 10

	maxRoundTrip = 4 << 20 // bounds link.roundTrip
	minSegment   = 8 << 20 // bytes of one request of a parallel stream

	// recentWait is how long after a reader's wait the download still counts as awaited. Segments arrive together, so a reader
	// that keeps up with them waits only now and then.
	recentWait = time.Second
)

// A link estimates the connection to the origin from recent requests. It is guarded by Chain.mu.
type link struct {
	latencies      [8]time.Duration // ring buffer
	responses      int
	bytes, seconds float64 // exponentially decaying totals of response bodies
}

func (l *link) responded(latency time.Duration) {
	l.latencies[l.responses%len(l.latencies)] = latency
	l.responses++
}

func (l *link) transferred(bytes int64, took time.Duration) {
	if bytes >= minRateSample {
		l.bytes, l.seconds = l.bytes*0.75+float64(bytes), l.seconds*0.75+took.Seconds()
	}
}

// latency returns the lowest recent latency, since handshakes and queues inflate the rest.
func (l *link) latency() time.Duration {
	latency := l.latencies[0]
	for _, d := range l.latencies[:min(l.responses, len(l.latencies))] {
		latency = min(latency, d)
	}
	return latency
}

// roundTrip is the bandwidth-delay product of one response: the bytes that cost as much time as another request. It is
// 0 for a nearby or unmeasured origin.
func (l *link) roundTrip() int64 {
	latency := l.latency()
	if l.responses < 3 || l.bytes == 0 || latency < policy.DistantLatency {
		return 0
	}
	return int64(min(l.bytes/l.seconds*latency.Seconds(), maxRoundTrip)) / blockSize * blockSize
}

// roundTrip is link.roundTrip, within what Options.Window allows.
func (c *Chain) roundTrip() int64 { return min(c.link.roundTrip(), c.o.Window/8/blockSize*blockSize) }

// segment returns the request size of a parallel stream, chosen so that a connection is idle for at most about a fifth
// of the time.
func (c *Chain) segment() int64 { return max(minSegment, 4*c.roundTrip()) }

// width returns how many streams and prefetches may run at once, for another of class cl to start.
func (c *Chain) width(cl class) int {
	usual := c.o.Requests - c.o.Reserved
	if c.o.Ramp == nil || time.Since(c.waited) > recentWait {
		return usual
	}
	wanted := c.o.Ramp.Requests()
	if cl == prefetch {
		wanted = c.o.Ramp.BesideReaders()
	}
	return max(usual, min(wanted, policy.NodeRequests*3/4))
}

// measure tells Options.Ramp of n bytes that f has received, and starts the requests that it adds.
func (c *Chain) measure(f *request, n int, awaited bool) {
	if c.o.Ramp == nil {
		return
	}
	if awaited {
		c.waited = f.lastReceived
	}
	grown := c.o.Ramp.Received(int64(n), c.running[demand]+c.running[streaming]+c.running[prefetch])
	if !grown {
		return
	}
	if f.stream != nil {
		f.stream.fillWindow()
	}
	c.dispatch()
}

// readAhead prefetches the data after a miss that continues a sequential read. It fetches at most as much as the reader
// has covered so far, which bounds the waste when the reader stops.
func (c *Chain) readAhead(b *blob, miss ztoc.Range) {
	st, most := b.cache.get(), 8*c.roundTrip()
	if st == nil || most == 0 || b.unstored || b.scattered.Load() {
		return
	}
	end := miss.Start / blockSize * blockSize
	if i := b.at(miss.Start); i < len(b.requests) {
		end = min(end, b.requests[i].start) // its bytes may not be stored yet
	}
	run := ztoc.Range{Start: max(0, end-most), End: end}
	if run.Empty() {
		return
	}
	for _, gap := range st.Missing(run) {
		if i := b.at(gap.Start); i == len(b.requests) || b.requests[i].start > gap.Start {
			run.Start = gap.End
		}
	}
	unit := c.unit(b)
	if run.Len() < 2*unit {
		return
	}
	ahead := ztoc.Range{Start: miss.End, End: min((miss.End+run.Len())/unit*unit, b.ref.Size)}
	if ahead.Empty() {
		return
	}
	for _, gap := range st.Missing(ahead) {
		c.cover(b, gap, prefetch, coverOptions{storeOnly: true})
	}
}

// A Link is the estimate that a Chain keeps of its origin, for callers whose Origin combines several sources. Its
// methods may be called concurrently.
type Link struct {
	mu   sync.Mutex
	link link
}

// Responded records the time from a request to its response.
func (l *Link) Responded(latency time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.link.responded(latency)
}

// Transferred records a response's body.
func (l *Link) Transferred(bytes int64, took time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.link.transferred(bytes, took)
}

// Near reports whether the latency has been measured, and is not worth hiding.
func (l *Link) Near() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.link.responses > 0 && l.link.latency() < policy.DistantLatency
}

// RoundTrip is the bandwidth-delay product of one response in bytes, or 0 for a nearby or unmeasured origin.
func (l *Link) RoundTrip() int64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.link.roundTrip()
}

// Rate is the expected bytes per second of a request for n bytes, latency included, or 0 if it is unknown.
func (l *Link) Rate(n int64) float64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.link.bytes == 0 {
		return 0
	}
	return float64(n) / (l.link.latency().Seconds() + float64(n)*l.link.seconds/l.link.bytes)
}
