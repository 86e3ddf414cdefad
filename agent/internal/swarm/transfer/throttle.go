package transfer

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/internal/policy"
)

// A throttle pauses prefetch from the registry during an on-demand read on any seed. All seeds share the registry's
// link, where a short request would get a small share beside their long ones. Prefetch keeps at least half the time.
type throttle struct {
	mu           sync.Mutex
	readers      int                // on-demand requests of this node
	cancel       context.CancelFunc // called when the last one ends
	since, until time.Time          // the latest pause
	used         time.Duration      // of policy.MaxThrottle, when it began
}

// request registers an on-demand request. The first one calls start with a context that ends with the last one.
func (t *throttle) request(ctx context.Context, start func(context.Context)) (release func()) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.readers++; t.readers == 1 {
		ctx, t.cancel = context.WithCancel(ctx)
		start(ctx)
	}
	return sync.OnceFunc(func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		if t.readers--; t.readers == 0 {
			t.cancel()
		}
	})
}

// hold pauses prefetch for d from now.
func (t *throttle) hold(d time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	now := time.Now()
	if now.After(t.until) {
		t.used = max(0, t.used+t.until.Sub(t.since)-now.Sub(t.until))
		t.since = now
	}
	t.until = now.Add(max(0, min(d, policy.ThrottleTTL, policy.MaxThrottle-t.used-now.Sub(t.since))))
}

// wait blocks until the pause ends or a reader needs these bytes.
func (t *throttle) wait(ctx context.Context, urgent *atomic.Bool) {
	for ctx.Err() == nil && !urgent.Load() {
		t.mu.Lock()
		left := time.Until(t.until)
		t.mu.Unlock()
		if left <= 0 {
			return
		}
		time.Sleep(min(left, policy.ThrottlePoll)) // it may end sooner
	}
}
