package slots

import (
	"context"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
)

// A script makes named requests to one host, and records which of them hold a slot.
type script struct {
	t    *testing.T
	pool *Pool

	mu   sync.Mutex
	held map[string]*Slot
}

func run(t *testing.T, limit int, f func(s *script)) {
	synctest.Test(t, func(t *testing.T) { f(&script{t: t, pool: NewPool(limit), held: map[string]*Slot{}}) })
}

func (s *script) request(ctx context.Context, name string) {
	go func() {
		slot, err := s.pool.Acquire(ctx, "host", func() {
			s.mu.Lock()
			defer s.mu.Unlock()
			delete(s.held, name)
		})
		if err == nil {
			s.mu.Lock()
			defer s.mu.Unlock()
			s.held[name] = slot
		}
	}()
	synctest.Wait()
}

func (s *script) urgent(name string) { s.request(s.t.Context(), name) }

func (s *script) background(name string) *Work {
	ctx, w := Background(s.t.Context())
	s.request(ctx, name)
	return w
}

func (s *script) release(name string) {
	s.mu.Lock()
	slot := s.held[name]
	delete(s.held, name)
	s.mu.Unlock()
	slot.Release()
	synctest.Wait()
}

func (s *script) expect(want ...string) {
	s.t.Helper()
	synctest.Wait()
	var got []string
	for name := range s.held {
		got = append(got, name)
	}
	slices.Sort(got)
	if !slices.Equal(got, want) {
		s.t.Errorf("held by %v, want %v", got, want)
	}
}

func TestUrgentRequestsUseTheReserveAndThenPreempt(t *testing.T) {
	run(t, 4, func(s *script) {
		for _, name := range []string{"b1", "b2", "b3", "b4"} {
			s.background(name)
		}
		s.expect("b1", "b2", "b3")
		s.urgent("u1")
		s.expect("b1", "b2", "b3", "u1")
		s.urgent("u2")
		s.expect("b1", "b2", "u1", "u2")
		s.release("u1")
		s.expect("b1", "b2", "b4", "u2")
	})
}

func TestAwaitedWorkIsUrgent(t *testing.T) {
	run(t, 1, func(s *script) {
		s.background("b1")
		second := s.background("b2")
		second.SetAwaited(true)
		s.expect("b2")
		s.urgent("u")
		s.expect("b2")
		second.SetAwaited(false)
		s.expect("u")
	})
}

func TestPinnedSlotIsKept(t *testing.T) {
	run(t, 1, func(s *script) {
		s.background("b1")
		s.held["b1"].Pin()
		s.background("b2")
		s.urgent("u")
		s.expect("b1")
		s.release("b1")
		s.expect("u")
	})
}

func TestHostsAreSeparateAndForgotten(t *testing.T) {
	run(t, 1, func(s *script) {
		s.urgent("u1")
		ctx, cancel := context.WithCancel(s.t.Context())
		s.request(ctx, "cancelled")
		other, err := s.pool.Acquire(ctx, "other", nil)
		if err != nil {
			s.t.Fatal(err)
		}
		other.Release()
		cancel()
		synctest.Wait()
		s.release("u1")
		s.expect()
		if len(s.pool.hosts) > 0 {
			s.t.Errorf("left: %v", s.pool.hosts)
		}
	})
}
