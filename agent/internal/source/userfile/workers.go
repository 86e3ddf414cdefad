package userfile

import (
	"context"
	"fmt"
	"os"
	"sync"
	"time"

	"github.com/muster-hpc/muster/internal/panics"
)

const (
	// stallTimeout bounds one call. It allows for the failover of a file server.
	stallTimeout = 5 * time.Minute
	// MaxCalls bounds the concurrent system calls on one File or Dir.
	MaxCalls = 16
)

// workers run system calls on threads that have a user's file permissions.
type workers struct {
	ctx     context.Context // ends with stop
	cancel  context.CancelCauseFunc
	become  func() error // gives a worker the user's permissions
	calls   chan func()
	started chan struct{} // has an element for each worker
	mounts  sync.Map      // the results of mountOf
	volumes sync.Map      // the results of volumeOf, by device
}

// newWorkers returns the workers of user, or of the process if user is nil.
func newWorkers(ctx context.Context, user *User) *workers {
	w := &workers{become: func() error { return nil }, calls: make(chan func()), started: make(chan struct{}, MaxCalls)}
	w.ctx, w.cancel = context.WithCancelCause(context.Background())
	if user != nil && int(user.UID) != os.Geteuid() {
		groups := user.groups(ctx)
		w.become = func() error { return user.impersonate(groups) }
	}
	return w
}

// stop ends all calls without waiting for the file system.
func (w *workers) stop() { w.cancel(os.ErrClosed) }

// work runs calls until stop.
func (w *workers) work(first func()) {
	if err := w.become(); err != nil {
		w.cancel(err)
		return
	}
	for call := first; ; {
		call()
		select {
		case call = <-w.calls:
		case <-w.ctx.Done():
			return
		}
	}
}

// call runs fn on an idle worker or a new one. After an error, fn may still be running.
func (w *workers) call(ctx context.Context, fn func() error) error {
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	stalled := time.NewTimer(stallTimeout)
	defer stalled.Stop()
	done := make(chan error, 1)
	job := func() { done <- panics.Catch(fn) }
	calls, started := w.calls, w.started
	select {
	case calls <- job:
		calls, started = nil, nil
	default:
	}
	for {
		select {
		case calls <- job:
		case started <- struct{}{}:
			go w.work(job)
		case err := <-done:
			return err
		case <-stalled.C:
			return fmt.Errorf("no response from the file system for %v: %w", stallTimeout, os.ErrDeadlineExceeded)
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-w.ctx.Done():
			return context.Cause(w.ctx)
		}
		calls, started = nil, nil
	}
}
