// Package memo has bounded in-memory caches with expiry. Their zero values are ready for concurrent use.
package memo

import (
	"cmp"
	"context"
	"sync"
	"time"

	"github.com/hashicorp/golang-lru/v2/simplelru"

	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/panics"
)

// Forever is the lifetime of an entry that only eviction removes.
const Forever = 100 * 365 * 24 * time.Hour

// A Map is an LRU cache with a lifetime per entry.
type Map[K comparable, V any] struct {
	Size int // maximum number of entries; 65,536 by default

	once sync.Once
	mu   sync.Mutex
	lru  *simplelru.LRU[K, entry[V]]
}

type entry[V any] struct {
	value   V
	expires time.Time
}

func (m *Map[K, V]) lock() {
	m.once.Do(func() { m.lru, _ = simplelru.NewLRU[K, entry[V]](cmp.Or(m.Size, 1<<16), nil) })
	m.mu.Lock()
}

// Get returns the value of k, unless it has expired.
func (m *Map[K, V]) Get(k K) (v V, ok bool) {
	m.lock()
	defer m.mu.Unlock()
	if e, ok := m.lru.Get(k); ok && time.Now().Before(e.expires) {
		return e.value, true
	}
	return v, false
}

// Has reports whether Get finds k.
func (m *Map[K, V]) Has(k K) bool {
	_, ok := m.Get(k)
	return ok
}

// Put stores v for ttl. A ttl of zero removes k.
func (m *Map[K, V]) Put(k K, v V, ttl time.Duration) {
	m.lock()
	defer m.mu.Unlock()
	if ttl <= 0 {
		m.lru.Remove(k)
		return
	}
	now := time.Now()
	if _, oldest, ok := m.lru.GetOldest(); ok && now.After(oldest.expires) {
		m.lru.RemoveOldest()
	}
	m.lru.Add(k, entry[V]{v, now.Add(ttl)})
}

// A Flight merges concurrent calls with the same key and caches their results.
type Flight[K comparable, V any] struct {
	mu      sync.Mutex // makes look-up and insertion one step
	calls   Map[K, *call[V]]
	running await.Group
}

type call[V any] struct {
	done  chan struct{} // closed when the rest is set
	value V
	err   error
}

// Do returns the result of f for k; f also says how long to cache it. f outlives a caller that gives up, because
// others may be waiting, so it must bound its own run time.
func (g *Flight[K, V]) Do(ctx context.Context, k K, f func() (V, time.Duration, error)) (v V, err error) {
	g.mu.Lock()
	c, ok := g.calls.Get(k)
	if !ok {
		c = &call[V]{done: make(chan struct{})}
		g.calls.Put(k, c, Forever)
		if !g.running.Go(func() {
			defer close(c.done)
			var ttl time.Duration
			c.err = panics.Catch(func() (err error) {
				c.value, ttl, err = f()
				return err
			})
			g.calls.Put(k, c, ttl)
		}) {
			c.err = context.Canceled
			close(c.done)
		}
	}
	g.mu.Unlock()
	if err := await.Chan(ctx, c.done); err != nil {
		return v, err
	}
	return c.value, c.err
}

// Close waits for running calls. Later ones fail.
func (g *Flight[K, V]) Close() { g.running.Close() }
