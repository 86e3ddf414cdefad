// Package panics turns a panic into the failure of the one request that caused it. An agent serves every user of its node,
// and a request is repeated on every node of a job, so one that ended the process could end a whole cluster's agents.
//
// A panic can only be recovered in its own goroutine. So each goroutine that works for a request starts through this
// package, or calls Catch first.
package panics

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"runtime/debug"

	"golang.org/x/sync/errgroup"
)

// ErrPanic is the error of a function that has panicked.
var ErrPanic = errors.New("internal error")

// Recover, when deferred, logs a panic with its stack and sets *err.
func Recover(err *error) {
	if cause := recover(); cause != nil {
		slog.Error("a request panicked; please report this", "cause", cause, "stack", string(debug.Stack()))
		*err = fmt.Errorf("%w: %v", ErrPanic, cause)
	}
}

// Catch returns the error of f, or its panic as an error.
func Catch(f func() error) (err error) {
	defer Recover(&err)
	return f()
}

// Log calls f, and only logs a panic. It is for work whose result nobody waits for.
func Log(f func()) {
	var logged error
	defer Recover(&logged)
	f()
}

// A Group is an errgroup.Group in which a panic is an error.
type Group struct{ group *errgroup.Group }

// NewGroup returns a group that cancels nothing.
func NewGroup() Group { return Group{new(errgroup.Group)} }

// WithContext returns a group, and a context that ends with the group's first error or when Wait returns.
func WithContext(ctx context.Context) (Group, context.Context) {
	g, ctx := errgroup.WithContext(ctx)
	return Group{g}, ctx
}

// Go starts f, once fewer functions than the limit are running.
func (g Group) Go(f func() error) { g.group.Go(func() error { return Catch(f) }) }

// SetLimit limits how many functions run at once.
func (g Group) SetLimit(n int) { g.group.SetLimit(n) }

// Wait waits for all functions and returns the first error.
func (g Group) Wait() error { return g.group.Wait() }
