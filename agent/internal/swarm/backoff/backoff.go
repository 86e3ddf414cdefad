// Package backoff tracks which registries have rate-limited this node or its peers. Jobs and the mirror share one
// Table: jobs wait for a pause to end, while mirror clients get an error at once and use the registry themselves.
package backoff

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/internal/memo"
	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/await"
)

// A Key names a registry and the credentials used with it, because registries limit each user separately.
type Key struct {
	registry    string
	credentials [sha256.Size]byte
}

// KeyOf takes "user:password", a token, or nothing for anonymous access.
func KeyOf(registry, credentials string) Key {
	return Key{registry, sha256.Sum256([]byte(credentials))}
}

// A Table holds the back-off state of all registries. The zero value is empty.
type Table struct {
	unreachable memo.Map[string, error]
	mu          sync.Mutex // serializes updates of pauses
	pauses      memo.Map[Key, pause]
}

type pause struct {
	since, until time.Time
	cause        origin.Error
	budget       time.Duration // left for reports from peers
	refill       time.Time
}

// RetryAfter returns how long err asks clients to pause, or zero if it is not a rate limit.
func RetryAfter(err error) time.Duration {
	if !errors.Is(err, origin.ErrTooMany) {
		return 0
	}
	if e, ok := errors.AsType[*origin.Error](err); ok {
		return max(policy.MinPause, min(e.RetryAfter, policy.MaxPause))
	}
	return policy.MinPause
}

// Observe records the outcome of a request. It never extends a running pause, because err may come from Check.
func (t *Table) Observe(k Key, err error) {
	if errors.Is(err, origin.ErrUnreachable) {
		if !t.unreachable.Has(k.registry) {
			t.unreachable.Put(k.registry, err, policy.UnreachableTTL)
		}
	} else if d := RetryAfter(err); d > 0 && time.Now().After(t.Until(k)) {
		cause, _ := errors.AsType[*origin.Error](err)
		t.extend(k, d, *cmp.Or(cause, &origin.Error{}), false)
	}
}

// Pause records a 429 that this node received, and reports whether it is worth notifying peers: concurrent requests
// often get the same answer.
func (t *Table) Pause(k Key, d time.Duration) bool {
	return t.extend(k, min(d, policy.MaxPauseWait), origin.Error{}, false) > policy.PauseJitter
}

// Report records a 429 that a peer received.
func (t *Table) Report(k Key, peer string, d time.Duration) {
	t.extend(k, min(d, policy.MaxPauseWait), origin.Error{Message: "reported by " + peer}, true)
}

// extend makes the pause last for d from now, and returns how far its end has moved.
func (t *Table) extend(k Key, d time.Duration, cause origin.Error, reported bool) time.Duration {
	t.mu.Lock()
	defer t.mu.Unlock()
	now := time.Now()
	p, _ := t.pauses.Get(k)
	left := max(0, p.until.Sub(now))
	added := max(0, d) - left
	if reported {
		if !now.Before(p.refill) {
			p.budget, p.refill = policy.MaxReportedPause, now.Add(policy.MaxPause)
		}
		added = min(added, p.budget)
		p.budget -= added
	}
	if added <= 0 {
		return 0
	}
	before := p.until
	p.since, p.until, p.cause = now, now.Add(left+added), cause
	t.pauses.Put(k, p, policy.MaxPause)
	return p.until.Sub(before)
}

// Until returns the end of the latest pause, or zero if there was none recently.
func (t *Table) Until(k Key) time.Time {
	p, _ := t.pauses.Get(k)
	return p.until
}

// Check returns an error while requests for an image should not be made.
func (t *Table) Check(k Key, image string) error {
	if err, ok := t.unreachable.Get(k.registry); ok {
		return err
	}
	p, _ := t.pauses.Get(k)
	e := p.cause
	if e.RetryAfter = time.Until(p.until); e.RetryAfter <= 0 {
		return nil
	}
	e.Image, e.Host, e.Err = image, cmp.Or(e.Host, k.registry), origin.ErrTooMany
	return &e
}

// Wait blocks during a pause, with policy.PauseJitter so that nodes do not all resume together.
func (t *Table) Wait(ctx context.Context, k Key) error {
	p, _ := t.pauses.Get(k)
	if left := min(time.Until(p.until), time.Until(p.since.Add(policy.MaxPauseWait))); left > 0 {
		return await.Sleep(ctx, left+rand.N(policy.PauseJitter))
	}
	return nil
}
