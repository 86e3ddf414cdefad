package origin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/internal/panics"
)

// A failover carries one call through a registry's endpoints. They are tried in order of rank. A slow request is not
// aborted but hedged with the next endpoint, and the first response wins: a slow mirror may be the only reachable
// source. Only the calling goroutine uses its fields.
type failover struct {
	r        *remote
	c        *call
	p        *retryBudget
	timeout  time.Duration // for retries, counted from p.since
	optional bool

	refused map[*endpoint]*endpointError // final responses
	failed  map[*endpoint]*endpointError // temporary failures
	retryAt map[*endpoint]time.Time
	running map[*endpoint]*attempt
	newest  *attempt // holds back further attempts until it is slow or fails; may be nil
	done    chan *attempt
}

// An attempt is a call's request to one endpoint.
type attempt struct {
	e       *endpoint
	began   time.Time
	demoted bool // e was in back-off at the time
	cancel  context.CancelCauseFunc
	slow    chan struct{}

	response *response // set before the attempt is sent on failover.done
	err      error
}

// do tries the endpoints until one responds, all have refused or the timeout expires.
func (r *remote) do(ctx context.Context, c *call, p *retryBudget) (*response, error) {
	return r.doExcept(ctx, c, p, map[*endpoint]*endpointError{})
}

// doExcept is like do, but skips the endpoints in refused. It adds those that fail permanently.
func (r *remote) doExcept(ctx context.Context, c *call, p *retryBudget, refused map[*endpoint]*endpointError) (_ *response, err error) {
	if r.up.closed != nil {
		return nil, r.up.closed
	}
	f := &failover{
		r: r, c: c, p: p, timeout: p.max, optional: c.optional(ctx), refused: refused, failed: map[*endpoint]*endpointError{},
		retryAt: map[*endpoint]time.Time{}, running: map[*endpoint]*attempt{}, done: make(chan *attempt),
	}
	if w := watchdogOf(ctx); w != nil {
		began := time.Now()
		defer func() { w.ended(began, err) }()
		f.timeout = min(f.timeout, w.retries())
		if !w.optional {
			w.raise(r.c.o.ResolveWait / 10)
		}
	}
	defer f.cancelRunning()
	for ctx.Err() == nil {
		var due <-chan time.Time
		var slow <-chan struct{}
		switch e, wait := f.pick(); {
		case f.newest != nil:
			slow = f.newest.slow
		case e != nil && wait == 0:
			f.start(ctx, e)
			continue
		case e != nil:
			due = time.After(wait + jitter(0)/2) // jitter keeps paused calls from resuming all at once
		case len(f.running) == 0:
			return nil, f.failure()
		}
		select {
		case <-due:
		case <-ctx.Done():
		case <-slow:
			f.newest = nil
		case at := <-f.done:
			delete(f.running, at.e)
			if at.err == nil {
				return f.won(at), nil
			}
			at.cancel(nil)
			if ctx.Err() == nil && !f.lost(at) {
				return nil, at.err
			}
		}
	}
	return nil, context.Cause(ctx)
}

func (f *failover) start(ctx context.Context, e *endpoint) {
	at := &attempt{e: e, began: time.Now(), demoted: e.demoted(), slow: make(chan struct{}, 1)}
	ctx, at.cancel = context.WithCancelCause(ctx)
	c := *f.c
	if c.need != needPush {
		c.slow = at.slow
	}
	if at.demoted {
		e.lastResort.Store(true)
	}
	f.c.tried++
	f.running[e], f.newest = at, at
	go func() {
		defer func() { f.done <- at }()
		defer panics.Recover(&at.err)
		at.response, at.err = f.r.callEndpoint(ctx, e, &c)
	}()
}

// won demotes the mirrors that at has overtaken and ties its context to its response.
func (f *failover) won(at *attempt) *response {
	at.e.recordSuccess(at.demoted)
	for e, other := range f.running {
		if e.mirror && other.began.Before(at.began) && !f.optional {
			e.failed(other.began)
			e.lastResort.Store(false)
		}
	}
	at.response.stop = at.cancel // the parent of the request's own context
	return at.response
}

// lost records a failed attempt. It returns false if the error is not the endpoint's.
func (f *failover) lost(at *attempt) bool {
	var epErr *endpointError
	if !errors.As(at.err, &epErr) {
		return false
	}
	if f.newest == at {
		f.newest = nil
	}
	if epErr.err.Err != ErrNotFound && !f.optional && (!f.c.probe || epErr.retryPolicy == retryLater) {
		at.e.failed(at.began)
	}
	if epErr.retryPolicy == tryOtherEndpoint {
		f.refused[at.e] = epErr
		delete(f.failed, at.e)
		return true
	}
	f.failed[at.e] = epErr
	f.retryAt[at.e] = time.Now().Add(max(epErr.after, jitter(f.p.tries)))
	f.p.tries++
	return true
}

func (f *failover) cancelRunning() {
	for _, at := range f.running {
		at.cancel(nil)
	}
	for range len(f.running) {
		if at := <-f.done; at.response != nil {
			at.response.drop(context.Canceled)
		}
	}
}

// pick returns the endpoint that can be tried soonest, and when. Rank breaks ties, then configuration order.
func (f *failover) pick() (best *endpoint, wait time.Duration) {
	now, final := time.Now(), f.registryRefusal()
	for _, e := range f.r.up.endpoints {
		if !e.can(f.c) || f.refused[e] != nil || f.running[e] != nil || e.misses.Has(f.r.path(f.c)) {
			continue
		}
		d := max(0, e.pauseRemaining(now), f.retryAt[e].Sub(now))
		retry := d > 0 || f.failed[e] != nil
		switch {
		case retry && now.Add(d).After(f.deadline(e)):
		case final != nil && (retry || final.err.Err == ErrNotFound && e.demoted()):
			// The registry's response is final, so do not wait for a failing mirror.
		case len(f.running) > 0 && e.corruptBlobs.Has(f.c.digest):
		case best == nil || d < wait || d == wait && e.rank(f.c) < best.rank(f.c):
			best, wait = e, d
		}
	}
	return best, wait
}

// deadline is when retries of e end. A host name that has never resolved is probably mistyped.
func (f *failover) deadline(e *endpoint) time.Time {
	var dns *net.DNSError
	if epErr := f.failed[e]; epErr != nil && !e.answered.Load() && errors.As(epErr.err, &dns) && dns.IsNotFound {
		return f.p.since.Add(min(f.timeout, 3*time.Second))
	}
	return f.p.since.Add(f.timeout)
}

func (f *failover) registryRefusal() *endpointError {
	for _, e := range f.r.up.endpoints {
		if epErr := f.refused[e]; epErr != nil && !e.mirror {
			return epErr
		}
	}
	return nil
}

// failure is the error of the registry, followed by those of the mirrors. If only mirrors were asked, one that is
// unavailable comes first: it may have what the others lack.
func (f *failover) failure() error {
	var errs []*Error
	first := -1
	for _, e := range f.r.up.endpoints {
		before := len(errs)
		switch pause := e.pauseRemaining(time.Now()); {
		case f.refused[e] != nil:
			errs = append(errs, f.refused[e].err)
		case f.failed[e] != nil:
			errs = append(errs, exhausted(f.failed[e], f.p))
		case !e.can(f.c):
		case e.misses.Has(f.r.path(f.c)):
			errs = append(errs, &Error{Host: e.host, Err: ErrNotFound})
		case pause > 0:
			errs = append(errs, &Error{Host: e.host, Message: "retry after " + pause.Round(time.Second).String(), Err: ErrTooMany, RetryAfter: pause})
		}
		if len(errs) > before && !e.mirror {
			first = before
		}
	}
	if len(errs) == 0 {
		errs = append(errs, &Error{Message: "no configured host has this capability", Next: "check capabilities in certs.d", Err: ErrUnsupported})
	}
	if first < 0 {
		first = slices.IndexFunc(errs, func(e *Error) bool { return Unavailable(e) })
	}
	if first < 0 {
		first = len(errs) - 1
	}
	err := *errs[first]
	err.Image, err.Op = f.r.ref.String(), cmp.Or(err.Op, f.c.op)
	for _, other := range slices.Delete(errs, first, first+1) {
		err.Message = strings.TrimSpace(err.Message + " (mirror: " + brief(other) + ")")
	}
	return &err
}

// exhausted is the error after the last retry.
func exhausted(last *endpointError, p *retryBudget) *Error {
	e := *last.err
	if e.RetryAfter = last.after; last.after > 0 {
		e.Message = strings.TrimPrefix(fmt.Sprintf("%s, retry after %s", e.Message, last.after.Round(time.Second)), ", ")
	} else {
		e.retries = fmt.Sprintf("tried %d times in %s", p.tries, time.Since(p.since).Round(100*time.Millisecond))
	}
	return &e
}
