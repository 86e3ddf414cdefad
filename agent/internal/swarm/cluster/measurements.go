package cluster

import (
	"context"
	"os"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/internal/memo"
	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/internal/await"
)

// A Route is a way to read from a peer. Urgent reads are measured separately, because they are exempt from its budget.
type Route struct {
	Peer   string
	Urgent bool
	Pull   bool // it forwards a running pull, and is no holder
}

// Measurements is what a node knows of the speed of registries, of peers and of itself. All its jobs share it.
type Measurements struct {
	mu      sync.Mutex
	links   memo.Map[string, *fetch.Link] // by registry
	rates   memo.Map[Route, policy.Rate]
	starved time.Time // until then
	pauses  []pause   // the latest ones, in order
}

// A pause is a period in which the process did not run.
type pause struct{ from, until time.Time }

// Link returns the estimate for a registry.
func (m *Measurements) Link(registry string) *fetch.Link {
	m.mu.Lock()
	defer m.mu.Unlock()
	l, ok := m.links.Get(registry)
	if !ok {
		l = new(fetch.Link)
		m.links.Put(registry, l, policy.LinkTTL)
	}
	return l
}

// Rate returns the rate of a route.
func (m *Measurements) Rate(to Route) policy.Rate {
	r, _ := m.rates.Get(to)
	return r
}

// Record adds a read to the rate of a route, and returns that rate.
func (m *Measurements) Record(to Route, bytes int, waited time.Duration) policy.Rate {
	var due bool
	rate := m.update(to, func(r *policy.Rate) { due = r.Add(bytes, waited) })
	if !due {
		return rate
	}
	starved := m.Starved()
	return m.update(to, func(r *policy.Rate) { r.Settle(time.Now(), starved) })
}

func (m *Measurements) update(to Route, change func(*policy.Rate)) policy.Rate {
	m.mu.Lock()
	defer m.mu.Unlock()
	r := m.Rate(to)
	change(&r)
	m.rates.Put(to, r, policy.AvoidFor)
	return r
}

// Starved reports whether this node is short of CPU time, or was a moment ago. A peer's silence or slowness may then be
// this node's own fault, so whatever would blame a peer asks here first. An idle node measures nothing.
func (m *Measurements) Starved() bool { return m.observe(time.Now()) }

// Sleep waits for d and then returns Starved. It also notices that the node did not run in between.
func (m *Measurements) Sleep(ctx context.Context, d time.Duration) (starved bool, err error) {
	due := time.Now().Add(d)
	if err := await.Sleep(ctx, d); err != nil {
		return false, err
	}
	return m.observe(due), nil
}

const (
	minPause   = time.Second // more than a busy node's scheduler delays a process
	keptPauses = 256
)

// Paused returns for how much of a period the process has been seen not to run, as when it is stopped or swapped out.
func (m *Measurements) Paused(from, until time.Time) (total time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, p := range m.pauses {
		total += max(0, min(p.until.Sub(from), until.Sub(from))-max(p.from.Sub(from), 0))
	}
	return total
}

// observe measures how long after due this process has handled some I/O events.
func (m *Measurements) observe(due time.Time) (starved bool) {
	awaitPoller()
	m.mu.Lock()
	defer m.mu.Unlock()
	now := time.Now()
	if now.Sub(due) >= policy.StarvedLag {
		m.starved = now.Add(policy.StarvedFor)
	}
	if n := len(m.pauses); n > 0 && due.Before(m.pauses[n-1].until) { // several sleepers may notice the same pause
		due = m.pauses[n-1].until
	}
	if now.Sub(due) >= minPause {
		m.pauses = append(m.pauses[max(0, len(m.pauses)+1-keptPauses):], pause{due, now})
	}
	return now.Before(m.starved)
}

// awaitPoller waits for as many I/O events as one RPC takes. Timers alone do not show starvation, because they fire on
// time while such events queue up.
func awaitPoller() {
	const events = 4
	r, w, err := os.Pipe()
	if err != nil {
		return // the timer's delay is all that is known then
	}
	defer r.Close()
	defer w.Close()
	for range events {
		go func() {
			if _, err := w.Write([]byte{0}); err != nil {
				_ = w.Close() // ends the read
			}
		}()
		_, _ = r.Read(make([]byte, 1))
	}
}
