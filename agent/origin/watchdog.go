package origin

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// stallTimeout is how long container startup waits for a response that it can do without.
	stallTimeout = 1800 * time.Millisecond
	// savingRate adds a second to stallTimeout for so many bytes of download that the response could save, up to maxStallTimeout.
	// A node seldom downloads and indexes faster, so a wait in vain at most doubles the start.
	savingRate      = 400 << 20
	maxStallTimeout = time.Minute
	// stallRetries is how long such a request is retried after errors, for each stallTimeout of its timeout.
	stallRetries = 500 * time.Millisecond
	// stallHedge is how long it waits for one endpoint before it also tries the next.
	stallHedge = 500 * time.Millisecond
	// stallRate is the download rate, in bytes per second, that keeps a watchdog from expiring.
	stallRate = 32 << 10
	// watchdogTick is how often a watchdog reads the clock. If more than two ticks pass between readings, this process was not running.
	watchdogTick = 100 * time.Millisecond
)

// A watchdog cancels a context once its requests have waited too long for the registry. It does not count time spent in a
// credential helper, queued for a connection, waiting for peers, or while this process is stopped or starved. A nil watchdog never expires.
type watchdog struct {
	optional bool          // failures say nothing about the endpoint's other requests
	timeout  time.Duration // the initial limit
	cancel   context.CancelCauseFunc
	gaveUp   atomic.Bool // see GaveUp

	mu       sync.Mutex
	timer    *time.Timer
	limit    time.Duration
	left     time.Duration
	since    time.Time // when left was computed
	suspends int
	stopped  bool
}

type watchdogKey struct{}

func watchdogOf(ctx context.Context) *watchdog {
	w, _ := ctx.Value(watchdogKey{}).(*watchdog)
	return w
}

func withWatchdog(ctx context.Context, optional bool, timeout time.Duration) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(ctx)
	w := &watchdog{optional: optional, timeout: timeout, cancel: cancel, limit: timeout, left: timeout, since: time.Now()}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.timer = time.AfterFunc(watchdogTick, func() { w.update(func() {}) })
	return context.WithValue(ctx, watchdogKey{}, w), func() {
		w.update(func() { w.stopped = true })
		cancel(nil)
	}
}

// Optional returns a context for requests that container startup can do without, such as those for an index. It ends
// with ErrUnreachable after less than 2 s of waiting for one response; a blob that keeps arriving may take longer.
// Failures under it neither demote a mirror nor pause other requests.
func Optional(ctx context.Context) (context.Context, context.CancelFunc) {
	return OptionalFor(ctx, 0)
}

// OptionalFor is like Optional, with a timeout that grows with the bytes that would have to be downloaded without the response.
func OptionalFor(ctx context.Context, saved int64) (context.Context, context.CancelFunc) {
	seconds := min(stallTimeout.Seconds()+float64(max(saved, 0))/savingRate, maxStallTimeout.Seconds())
	return withWatchdog(ctx, true, time.Duration(seconds*float64(time.Second)))
}

// GaveUp reports whether a request under a context from OptionalFor has ended because the registry was slow, busy or down.
func GaveUp(ctx context.Context) bool {
	w := watchdogOf(ctx)
	return w != nil && w.gaveUp.Load()
}

// retries returns how long requests are retried after errors.
func (w *watchdog) retries() time.Duration {
	return time.Duration(float64(stallRetries) * float64(w.timeout) / float64(stallTimeout))
}

// ended accounts for a request. Finding an index takes several in a row, so one that was answered gets its time back.
func (w *watchdog) ended(began time.Time, err error) {
	switch {
	case Unavailable(err) || errors.Is(err, context.DeadlineExceeded):
		w.gaveUp.Store(true)
	case w.optional && !errors.Is(err, context.Canceled):
		w.credit(time.Since(began))
	}
}

func isOptional(ctx context.Context) bool {
	w := watchdogOf(ctx)
	return w != nil && w.optional
}

// FailFast returns a context for requests that have a cached result to fall back on. It ends with ErrUnreachable after
// a tenth of Options.ResolveWait, by default 2 s, of waiting for the registry.
func FailFast(ctx context.Context) (context.Context, context.CancelFunc) {
	return withWatchdog(ctx, false, stallTimeout)
}

// SuspendTimeout stops the clock of a context from Optional or FailFast, for a wait that is not the registry's fault. The first call of
// resume starts the clock again. Other contexts are not affected.
func SuspendTimeout(ctx context.Context) (resume func()) { return watchdogOf(ctx).suspend() }

// Unavailable reports whether err means that the registry is down or rate-limiting, as opposed to refusing.
func Unavailable(err error) bool { return errors.Is(err, ErrUnreachable) || errors.Is(err, ErrTooMany) }

func (w *watchdog) update(change func()) {
	if w == nil {
		return
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.suspends == 0 {
		w.left -= min(time.Since(w.since), 2*watchdogTick)
	}
	w.since = time.Now()
	change()
	w.timer.Stop()
	switch {
	case w.suspends > 0 || w.stopped:
	case w.left <= 0:
		w.gaveUp.Store(true)
		w.cancel(fmt.Errorf("%w: the registry did not respond in time", ErrUnreachable))
	default:
		w.timer.Reset(min(w.left, watchdogTick))
	}
}

// suspend stops the clock until resume is first called.
func (w *watchdog) suspend() (resume func()) {
	w.update(func() { w.suspends++ })
	return sync.OnceFunc(func() { w.update(func() { w.suspends-- }) })
}

// credit gives time back after progress, up to the limit.
func (w *watchdog) credit(d time.Duration) {
	w.update(func() { w.left = min(w.limit, w.left+d) })
}

// raise increases the limit to d.
func (w *watchdog) raise(d time.Duration) {
	w.update(func() {
		more := max(0, d-w.limit)
		w.left, w.limit = w.left+more, w.limit+more
	})
}
