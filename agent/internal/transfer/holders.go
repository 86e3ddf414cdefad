package transfer

import (
	"cmp"
	"context"
	"errors"
	"io"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/internal/cluster"
	"github.com/muster-hpc/muster/agent/internal/ranges"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	rateWindow = 3 * time.Second  // of waiting for a holder, summed over requests, per measurement
	rateTTL    = 30 * time.Second // a slow holder then gets another chance

	// Bytes per second and request.
	assumedRegistryRate = 20 << 20  // until it is measured
	minBackgroundRate   = 256 << 10 // enough while nobody is waiting
)

// A rateMeter measures how fast a holder answers a request.
type rateMeter struct {
	mu       sync.Mutex
	bytes    int
	waited   time.Duration
	rate     float64
	measured time.Time
}

func (m *rateMeter) add(n int, waited time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.bytes, m.waited = m.bytes+n, m.waited+waited; m.waited >= rateWindow {
		m.rate, m.measured = float64(m.bytes)/m.waited.Seconds(), time.Now()
		m.bytes, m.waited = 0, 0
	}
}

func (m *rateMeter) refused() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.rate, m.measured = 0, time.Now()
}

func (m *rateMeter) below(rate func() float64) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return time.Since(m.measured) < rateTTL && m.rate < rate()
}

// A route is a way to a holder, or to an earlier pull. Urgent reads are measured separately, because they are exempt
// from its budget.
type route struct {
	peer.Host
	urgent, pull bool
}

func (s *Session) meter(to route) *rateMeter {
	m, _ := s.holderRates.LoadOrStore(to, new(rateMeter))
	return m.(*rateMeter)
}

// holderSources lists the nodes that have all of layer n: those to prefer to the registry, and the rest.
func (s *Session) holderSources(ctx context.Context, n int, r ztoc.Range) (fast, slow []ranges.Source) {
	hosts := s.holders()[s.Blobs[n].Ref.Digest]
	urgent := fetch.Priority(ctx) == ztoc.Demand || s.inStartupSet(n, r)
	needed := func() float64 {
		if !urgent && s.Background() {
			return minBackgroundRate
		}
		return cmp.Or(s.registry.link.Rate(r.Len()), assumedRegistryRate*min(1, float64(r.Len())/planner.DefaultRun))
	}
	first := s.Plan.Me + int(s.holderTurn.Add(1)) // spreads the load
	for i := range hosts {
		to := route{Host: hosts[(first+i)%len(hosts)], urgent: urgent}
		if m := s.meter(to); m.below(needed) || s.client.Health.Is(to.Name, cluster.Unresponsive, cluster.Excluded) {
			slow = append(slow, s.guest.cached(to.Host)...)
		} else {
			source := s.guest.holder(to.Host, func(c *ranges.Client) ranges.Source { return c.Holder(to.Host, urgent) })
			fast = append(fast, metered(source, m, needed))
		}
	}
	return fast, slow
}

func metered(source ranges.Source, m *rateMeter, needed func() float64) ranges.Source {
	return ranges.Source{Peer: source.Peer, Open: func(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
		began := time.Now()
		body, err := source.Open(ctx, d, r)
		if errors.Is(err, peer.ErrBusy) {
			m.refused()
		}
		if err != nil {
			return nil, err
		}
		b := &meteredBody{ReadCloser: body, meter: m, needed: needed, waited: time.Since(began)}
		b.sending, _ = body.(ranges.Forwarded)
		return b, nil
	}}
}

// A meteredBody ends early when its holder turns out to be slow, so that another source delivers the rest.
type meteredBody struct {
	io.ReadCloser
	meter   *rateMeter
	needed  func() float64
	sending ranges.Forwarded // set if the peer waits for the bytes itself, which says nothing about its speed
	waited  time.Duration    // not yet counted
}

func (b *meteredBody) Read(p []byte) (int, error) {
	began := time.Now()
	n, err := b.ReadCloser.Read(p)
	if b.waited += time.Since(began); b.sending != nil {
		b.waited = b.sending.SendTime()
	}
	b.meter.add(n, b.waited)
	if b.waited = 0; err == nil && n > 0 && b.meter.below(b.needed) {
		err = io.EOF
	}
	return n, err
}
