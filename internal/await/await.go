// Package await has the cancellable waits that the agent and the commands share.
package await

import (
	"context"
	"sync"
	"time"

	"github.com/muster-hpc/muster/internal/panics"
)

// Chan waits for a receive from c, or returns the cause of ctx ending.
func Chan[T any](ctx context.Context, c <-chan T) error {
	select {
	case <-c:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// Sleep waits for d, or returns the cause of ctx ending.
func Sleep(ctx context.Context, d time.Duration) error { return Chan(ctx, time.After(d)) }

// Call runs f in a goroutine and returns its results. If ctx ends first, Call returns at once and f keeps running. It is for
// operations that cannot be interrupted, such as a system call on a file server that is down.
func Call[T any](ctx context.Context, f func() (T, error)) (none T, _ error) {
	var result T
	done := make(chan error, 1)
	go func() {
		done <- panics.Catch(func() (err error) {
			result, err = f()
			return err
		})
	}()
	select {
	case err := <-done:
		return result, err
	case <-ctx.Done():
		return none, context.Cause(ctx)
	}
}

// Closed reports whether c is closed.
func Closed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}

// Poke sends on a buffered channel unless a wake-up is already pending.
func Poke(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// A Signal broadcasts changes of some state. It is guarded by that state's lock.
type Signal struct{ c chan struct{} }

// Next returns a channel that the next Notify closes.
func (s *Signal) Next() <-chan struct{} {
	if s.c == nil {
		s.c = make(chan struct{})
	}
	return s.c
}

// Notify wakes all waiters.
func (s *Signal) Notify() {
	if s.c != nil {
		close(s.c)
		s.c = nil
	}
}

// A Group tracks background goroutines. Unlike with a sync.WaitGroup, an RPC handler may call Go during shutdown.
type Group struct {
	mu     sync.Mutex
	closed bool
	wg     sync.WaitGroup
}

// Go starts f, unless the group is closed. A panic ends only f.
func (g *Group) Go(f func()) (started bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.closed {
		g.wg.Go(func() { panics.Log(f) })
	}
	return !g.closed
}

// Do is like Go, but runs f in the caller's goroutine.
func (g *Group) Do(f func()) (ran bool) {
	g.mu.Lock()
	if g.closed {
		g.mu.Unlock()
		return false
	}
	g.wg.Add(1)
	g.mu.Unlock()
	defer g.wg.Done()
	f()
	return true
}

// Close waits for the running goroutines.
func (g *Group) Close() {
	g.mu.Lock()
	g.closed = true
	g.mu.Unlock()
	g.wg.Wait()
}
