// Package slots limits the concurrent requests to each host, so that a request that a program waits for never queues
// behind background work:
//
//   - Background requests leave a quarter of the slots free.
//   - Urgent requests are served first. If no slot is free, they take one from a background request, which resumes later.
//   - A background request is urgent while a reader waits for its bytes.
package slots

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
)

// Work marks requests as background work. Those made without it are urgent.
type Work struct {
	awaited atomic.Bool
	slots   sync.Map // *Slot, held or queued
}

type workKey struct{}

// Background returns a context whose requests are background work.
func Background(ctx context.Context) (context.Context, *Work) {
	w := new(Work)
	return context.WithValue(ctx, workKey{}, w), w
}

// SetAwaited says whether a reader is waiting for w, which may be nil. It does not block.
func (w *Work) SetAwaited(awaited bool) {
	if w == nil || w.awaited.Swap(awaited) == awaited {
		return
	}
	for s := range w.slots.Range {
		s.(*Slot).update(func() {})
	}
}

// A Pool has the same number of slots for each host.
type Pool struct {
	limit int

	mu    sync.Mutex
	hosts map[string][]*Slot // held and queued, oldest first
}

// NewPool returns a pool with at least one slot per host.
func NewPool(limit int) *Pool { return &Pool{limit: max(1, limit), hosts: map[string][]*Slot{}} }

// Limit is the number of slots per host.
func (p *Pool) Limit() int { return p.limit }

// A Slot is the permission to have one request open.
type Slot struct {
	pool    *Pool
	host    string
	work    *Work // nil: urgent
	granted chan struct{}

	// Guarded by Pool.mu.
	held    bool
	preempt func() // nil: the request cannot be interrupted
}

// Acquire waits for a slot. If preempt is not nil and the request is background work, the slot may be taken away:
// preempt must then end the request, without blocking. Call Release in any case.
func (p *Pool) Acquire(ctx context.Context, host string, preempt func()) (*Slot, error) {
	s := &Slot{pool: p, host: host, granted: make(chan struct{}), preempt: preempt}
	if w, ok := ctx.Value(workKey{}).(*Work); ok {
		s.work = w
		w.slots.Store(s, nil)
	}
	s.update(func() { p.hosts[host] = append(p.hosts[host], s) })
	select {
	case <-s.granted:
		return s, nil
	case <-ctx.Done():
		s.Release()
		return nil, context.Cause(ctx)
	}
}

// Urgent returns a context whose requests are urgent, even if ctx is that of background work.
func Urgent(ctx context.Context) context.Context { return context.WithValue(ctx, workKey{}, nil) }

// Release returns the slot. It may be called more than once.
func (s *Slot) Release() {
	if s.work != nil {
		s.work.slots.Delete(s)
	}
	s.update(func() { s.pool.remove(s) })
}

// Pin keeps the slot from being taken away, for a request that cannot resume.
func (s *Slot) Pin() { s.update(func() { s.preempt = nil }) }

func (s *Slot) urgent() bool { return s.work == nil || s.work.awaited.Load() }

// update makes a change under the lock, and hands out the slots of s's host.
func (s *Slot) update(change func()) {
	p := s.pool
	p.mu.Lock()
	defer p.mu.Unlock()
	change()
	for next := p.next(s.host); next != nil; next = p.next(s.host) {
		next.held = true
		close(next.granted)
	}
}

func (p *Pool) remove(s *Slot) {
	p.hosts[s.host] = slices.DeleteFunc(p.hosts[s.host], func(other *Slot) bool { return other == s })
	if len(p.hosts[s.host]) == 0 {
		delete(p.hosts, s.host)
	}
}

// next returns the queued request that may start now, if any, after making room for it.
func (p *Pool) next(host string) *Slot {
	var held, background int
	var first, firstUrgent, victim *Slot
	for _, s := range p.hosts[host] {
		if s.held {
			held++
		}
		switch {
		case s.held && s.work != nil:
			background++
			if s.preempt != nil && !s.urgent() {
				victim = s // the newest: downloads are needed in order
			}
		case s.held:
		case firstUrgent == nil && s.urgent():
			firstUrgent = s
		case first == nil:
			first = s
		}
	}
	reserved := min(max(1, p.limit/4), p.limit-1)
	switch {
	case firstUrgent != nil && held < p.limit:
		return firstUrgent
	case firstUrgent != nil && victim != nil:
		p.remove(victim)
		victim.preempt()
		return firstUrgent
	case held < p.limit && background < p.limit-reserved:
		return first
	}
	return nil
}
