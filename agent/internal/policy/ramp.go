package policy

import (
	"math"
	"sync"
	"time"
)

const (
	// NodeRequests is the default limit on a node's concurrent requests to one registry.
	NodeRequests = 32
	// RampInterval is the least time over which a Ramp measures throughput.
	RampInterval = 200 * time.Millisecond

	rampGain = 1.5
	// sampleBytes is how much an interval must have of each request. Data arrives in bursts, which would pass for growth on a slow link.
	sampleBytes = 512 << 10
	// staleIntervals is for how long requests must be far slower than the best rate, before that no longer counts.
	staleIntervals = 15
	// minReaderRate, in bytes per second, is the share of the link that further requests leave to each one; see BesideReaders.
	minReaderRate = 2e6
	retreatFor    = time.Minute
)

// A Ramp says how many requests a download keeps open while somebody waits for it. It takes the number that would carry the
// throughput if each were as fast as requests have been at best, and adds half, or at least one. So the number grows for as long as
// throughput does, as with an object store that limits each response. Once the link is full, more requests only slow each other, and the
// number stays.
//
// The zero Ramp is ready for use, and is safe for concurrent use.
type Ramp struct {
	mu sync.Mutex

	// The current interval.
	began    time.Time
	bytes    int64
	inFlight int // the most at one time

	best       float64 // bytes per second of one request
	stale      int     // consecutive intervals that call for fewer requests than were open
	probed     float64 // the throughput at which best was last forgotten
	requests   int
	throughput float64 // of the last interval

	ceiling   int // applies for retreatFor
	retreated time.Time
}

// Received records n bytes that have arrived while so many requests were open. It reports whether Requests has grown.
func (r *Ramp) Received(n int64, inFlight int) (grown bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	now := time.Now()
	if r.began.IsZero() {
		r.began = now
		return false
	}
	r.bytes, r.inFlight = r.bytes+n, max(r.inFlight, inFlight, 1)
	took := now.Sub(r.began)
	if took < RampInterval || r.bytes < int64(r.inFlight)*sampleBytes {
		return false
	}
	before := r.requests
	r.adjust(float64(r.bytes) / took.Seconds())
	r.began, r.bytes, r.inFlight = now, 0, inFlight
	return r.requests > before
}

func (r *Ramp) adjust(throughput float64) {
	// Forgetting the best rate adds requests. If that has not changed the throughput, doing it again would only add more.
	hasChanged := throughput > 2*r.probed || throughput < r.probed/2
	if r.stale >= staleIntervals && hasChanged {
		r.best, r.probed = 0, throughput
	}
	r.throughput, r.best = throughput, max(r.best, throughput/float64(r.inFlight))
	needed := throughput / r.best
	r.requests = int(math.Round(max(rampGain*needed, needed+1)))
	r.stale++
	if r.requests >= r.inFlight {
		r.stale = 0
	}
	if time.Since(r.retreated) < retreatFor {
		r.requests = min(r.requests, r.ceiling)
	}
}

// Retreat halves the number of requests after a 429, and keeps it from growing for a while.
func (r *Ramp) Retreat() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.requests = min(r.requests, r.inFlight) / 2
	r.ceiling, r.retreated = r.requests, time.Now()
}

// Requests is 0 until there is a measurement. Callers apply their own minimum and limit.
func (r *Ramp) Requests() int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.requests
}

// BesideReaders is Requests for a prefetch beside a running program. The range that the program waits for gets only one request's
// share of the link, so on a slow link even a few more requests would delay it.
func (r *Ramp) BesideReaders() int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return min(r.requests, int(math.Ceil(r.throughput/minReaderRate)))
}
