package origin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"strings"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/internal/slots"
	"github.com/muster-hpc/muster/internal/await"
)

// A response is an HTTP response with the state of its request. The caller must close it.
type response struct {
	*http.Response
	e      *endpoint
	signed *url.URL // the cached redirect that led here, or nil
	rec    Request
	stop   context.CancelCauseFunc
	t0     time.Time
	conn   net.Conn // the connection that carries it
	slot   *slots.Slot
	ctx    context.Context // of the request

	optional bool // see call.optional
}

// send sends one request; header is the Authorization for u's host. On success the caller owns the response body.
func (r *remote) send(ctx context.Context, e *endpoint, c *call, u *url.URL, same bool, header string) (*response, error) {
	resume := watchdogOf(ctx).suspend()
	defer resume()
	own, stop := context.WithCancelCause(ctx)
	var preempt func()
	if c.download() { // it can resume
		preempt = func() { stop(errPreempted) }
	}
	slot, err := r.c.slots.Acquire(ctx, u.Host, preempt)
	if err != nil {
		stop(nil)
		return nil, err
	}
	context.AfterFunc(own, slot.Release) // also if the caller abandons the response
	a := &response{slot: slot, ctx: own, e: e, optional: c.optional(ctx), stop: stop, t0: time.Now(), rec: Request{
		Kind: c.kind, Method: cmp.Or(c.method, http.MethodGet), Host: u.Host, Digest: c.digest, Range: c.rng, Mirror: e.mirror, Signed: !same, Attempt: c.tried,
	}}
	var body io.ReadCloser
	if c.body != nil {
		if body, err = c.body(); err != nil {
			stop(nil)
			return nil, fmt.Errorf("reading the data to push: %w", err)
		}
	}
	// The header timeout starts only once the request is written, because an upload can take long.
	wait := &restartableTimer{after: e.headerWait(c), do: func() { stop(errHeaderTimeout) }}
	hedge := &restartableTimer{after: r.c.o.MirrorIdle, do: func() { await.Poke(c.slow) }}
	defer hedge.end()
	if watchdogOf(ctx) != nil {
		hedge.after = min(hedge.after, stallHedge)
	}
	dequeued := sync.OnceFunc(func() {
		resume()
		hedge.begin()
	})
	trace := httptrace.WithClientTrace(own, &httptrace.ClientTrace{
		DNSStart:     func(httptrace.DNSStartInfo) { dequeued() },
		ConnectStart: func(_, _ string) { dequeued() },
		GotConn: func(i httptrace.GotConnInfo) {
			a.conn = i.Conn
			dequeued()
		},
		WroteRequest: func(httptrace.WroteRequestInfo) { wait.begin() },
	})
	req, err := http.NewRequestWithContext(trace, a.rec.Method, u.String(), nil)
	if err != nil {
		stop(nil)
		return nil, a.closeWithError(r, c, tryOtherEndpoint, ErrProtocol, "an address that cannot be used", "")
	}
	if body != nil {
		req.Body, req.ContentLength = body, c.size
		if c.size == 0 {
			body.Close()
			req.Body = http.NoBody
		}
	}
	client := e.other
	if same {
		client = e.own
		maps.Copy(req.Header, e.cfg.header)
	}
	if header != "" {
		req.Header.Set("Authorization", header)
	}
	maps.Copy(req.Header, c.header)
	req.Header.Set("User-Agent", r.c.userAgent())
	if c.kind == KindBlob {
		req.Header.Set("Accept-Encoding", "identity")
	}
	resp, err := client.Do(req)
	wait.end()
	silent, preempted := context.Cause(own) == errHeaderTimeout, a.preempted()
	if err != nil {
		cause := unwrapURLError(err)
		switch {
		case ctx.Err() != nil:
			cause = context.Cause(ctx)
		case silent:
			cause = errHeaderTimeout
		case preempted:
			cause = errPreempted
		}
		a.rec.Err = markAbandoned(ctx, cause)
		a.done()
		if ctx.Err() != nil || preempted {
			return nil, cause
		}
		return nil, r.transportFailure(e, c, u.Host, cause)
	}
	a.Response = resp
	if same && resp.StatusCode != http.StatusBadRequest {
		e.schemeKnown.Store(true)
	}
	a.rec.Status, a.rec.Waited = resp.StatusCode, time.Since(a.t0)
	return a, nil
}

// markAbandoned makes the error of a request match context.Canceled if the caller no longer wanted the response. A timeout stays as it is.
func markAbandoned(ctx context.Context, err error) error {
	cause := context.Cause(ctx)
	isCancelled := cause != nil && errors.Is(err, cause) && !Unavailable(cause) && !errors.Is(cause, context.DeadlineExceeded)
	if isCancelled || errors.Is(err, errPreempted) {
		return fmt.Errorf("%w (%w)", err, context.Canceled)
	}
	return err
}

// A restartableTimer calls do when the time after has passed since begin, unless end is called first. The transport
// calls begin from its own goroutine. It may do so twice, when it resends a request because an idle connection was
// dead. It may also do so after end, because a server can respond before it has read the whole request.
type restartableTimer struct {
	after time.Duration
	do    func()

	mu    sync.Mutex
	timer *time.Timer
	ended bool
}

func (s *restartableTimer) begin() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ended {
		return
	}
	if s.timer != nil {
		s.timer.Stop()
	}
	s.timer = time.AfterFunc(s.after, s.do)
}

func (s *restartableTimer) end() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.ended = true
	if s.timer != nil {
		s.timer.Stop()
	}
}

var (
	errHeaderTimeout = errors.New("no answer")
	errPreempted     = errors.New("interrupted for an urgent request")
)

// preempted reports whether the request has lost its slot. That is no failure: it is simply made again.
func (a *response) preempted() bool { return context.Cause(a.ctx) == errPreempted }

// headerWait returns the timeout for the response header. It grows with each attempt, because a pull-through cache may
// need minutes to fetch a large blob, and repeating the request does not speed that up.
func (e *endpoint) headerWait(c *call) time.Duration {
	const longest = 2 * time.Minute
	idle := e.c.o.Idle
	if c.kind == KindUpload {
		return max(idle, longest) // storage may copy what was uploaded before it answers
	}
	return max(idle, min(idle<<min(c.tried, 10), longest))
}

// failed puts the endpoint in back-off after a response that turned out to be useless.
func (a *response) failed() {
	if !a.optional {
		a.e.failed(a.t0)
	}
}

// readRest reads up to limit more bytes of the body, for a bounded time.
func (a *response) readRest(limit int64) []byte {
	stop := a.stop
	defer time.AfterFunc(a.e.idle(), func() { stop(errStalled) }).Stop()
	b, _ := io.ReadAll(io.LimitReader(a.Body, limit))
	a.rec.Bytes += int64(len(b))
	return b
}

// done ends the request and reports it, once.
func (a *response) done() {
	if a.stop == nil {
		return
	}
	a.stop(nil)
	a.stop = nil
	a.slot.Release()
	a.rec.Duration = time.Since(a.t0)
	a.e.c.record(a.rec)
}

// drop closes the response. If err is nil, it first drains a short remainder so that the connection can be reused.
func (a *response) drop(err error) {
	if a.stop == nil {
		return
	}
	if err == nil {
		a.readRest(4 << 10)
	}
	a.Body.Close()
	if err != nil {
		a.rec.Err = err
	}
	a.done()
}

// closeWithError closes the response and returns an endpointError that describes it.
func (a *response) closeWithError(r *remote, c *call, v retryPolicy, sentinel error, message, next string) *endpointError {
	err := &Error{Op: c.op, Image: r.ref.String(), Host: a.rec.Host, Status: a.rec.Status, Message: message, Next: next, Err: sentinel}
	if a.Response != nil && a.stop != nil {
		if message == "" {
			err.Message = registryMessage(a.Header.Get("Content-Type"), a.readRest(maxErrorBody))
		}
		a.drop(nil)
	}
	return &endpointError{retryPolicy: v, err: err}
}

// retryableStatus reports whether an HTTP status indicates a temporary failure.
func retryableStatus(status int) bool {
	switch status {
	case http.StatusRequestTimeout, http.StatusTooEarly, http.StatusTooManyRequests,
		http.StatusInternalServerError, http.StatusBadGateway, http.StatusServiceUnavailable, http.StatusGatewayTimeout:
		return true
	}
	return status > 504
}

type rateLimitKey struct{}

// OnQuiet returns a context whose requests call f when a registry responds with 429. f receives the Retry-After delay,
// or 0 if there is none. It is called immediately, so that other clients can back off too, and must return quickly. The
// request itself is retried after the delay.
func OnQuiet(ctx context.Context, f func(time.Duration)) context.Context {
	return context.WithValue(ctx, rateLimitKey{}, f)
}

type retryKey struct{}

// OnRetry returns a context whose requests call f with each error that is worth a retry, and with nil when the retry begins.
// Optional requests do not.
func OnRetry(ctx context.Context, f func(error)) context.Context {
	if outer, ok := ctx.Value(retryKey{}).(func(error)); ok {
		return context.WithValue(ctx, retryKey{}, func(cause error) { outer(cause); f(cause) })
	}
	return context.WithValue(ctx, retryKey{}, f)
}

func (c *call) notifyRetry(ctx context.Context, cause error) {
	if notify, ok := ctx.Value(retryKey{}).(func(error)); ok && !c.optional(ctx) {
		notify(cause)
	}
}

// status converts a response whose status the call does not accept into an endpointError.
func (r *remote) status(e *endpoint, c *call, a *response) *endpointError {
	s := a.StatusCode
	after := retryAfter(a.Header, time.Now())
	switch {
	case a.optional && (s == http.StatusTooManyRequests || retryableStatus(s) && after > 0):
		f := a.closeWithError(r, c, retryLater, ErrTooMany, "", "") // other requests are not paused
		f.after = after
		if w := watchdogOf(a.Request.Context()); w == nil || after >= w.retries() {
			f.retryPolicy = tryOtherEndpoint
		}
		return f
	case s == http.StatusUnauthorized || s == http.StatusForbidden: // from a redirect target
		return a.closeWithError(r, c, tryOtherEndpoint, ErrUnauthorized, "", "")
	case s == http.StatusTooManyRequests:
		// Pause all requests to this host, not only this call.
		e.pauseFor(max(after, 100*time.Millisecond))
		if notify, ok := a.Request.Context().Value(rateLimitKey{}).(func(time.Duration)); ok {
			notify(after)
		}
		f := a.closeWithError(r, c, retryLater, ErrTooMany, "", "try again later, or log in if you have not: anonymous users have lower rate limits")
		f.after = after
		return f
	case retryableStatus(s):
		if after > 0 {
			e.pauseFor(after)
		}
		f := a.closeWithError(r, c, retryLater, ErrUnreachable, "", "try again later")
		f.after = after
		return f
	case s == http.StatusNotFound:
		if e.mirror {
			e.misses.Put(r.path(c), true, missTTL)
		}
		next := "check name and tag"
		if c.kind == KindBlob {
			next = "push the image again, or ask its owner to"
		}
		return a.closeWithError(r, c, tryOtherEndpoint, ErrNotFound, "", next)
	case s == http.StatusRequestedRangeNotSatisfiable:
		return a.closeWithError(r, c, tryOtherEndpoint, ErrDigest, "the blob is shorter than its descriptor says", "")
	case s == http.StatusBadRequest && e.needsTLS(a):
		f := a.closeWithError(r, c, retryLater, ErrUnreachable, "", "")
		f.err.Cause = errNeedsTLS
		return f
	case s == http.StatusProxyAuthRequired:
		f := a.closeWithError(r, c, tryOtherEndpoint, ErrUnauthorized, "the proxy requires authentication", "put user and password into HTTPS_PROXY")
		f.err.jobRemedy = "ask an administrator to put the proxy's user and password into the agent's HTTPS_PROXY"
		return f
	}
	f := a.closeWithError(r, c, tryOtherEndpoint, ErrProtocol, "", "")
	if c.kind == KindUpload && strings.Contains(f.err.Message, "DIGEST_INVALID") {
		f.err.Err = ErrDigest
	} else if c.method == http.MethodPut { // it has answered earlier requests, so it is a registry
		f.err.Next = "ask the registry's administrator whether it accepts this media type and tag"
	}
	return f
}

// errNeedsTLS means that a host received plain HTTP but requires TLS.
var errNeedsTLS = errors.New("the host requires TLS")

// needsTLS reports whether a 400 response to plain HTTP came from a TLS server. It recognizes the messages of Go and nginx.
func (e *endpoint) needsTLS(a *response) bool {
	if a.Request.URL.Scheme != "http" || a.rec.Signed || !e.c.plain(e.host) && !e.cfg.eitherScheme {
		return false
	}
	b := a.readRest(4 << 10)
	s := strings.ToLower(string(b))
	a.Body.Close()
	a.Body = io.NopCloser(strings.NewReader(string(b)))
	return strings.Contains(s, "to an https server") || strings.Contains(s, "to https port")
}

// transportFailure converts a failure below HTTP into an endpointError, which is final if a retry cannot help.
func (r *remote) transportFailure(e *endpoint, c *call, host string, cause error) *endpointError {
	err, permanent := r.c.transportError(r.up.registry, host, cause)
	err.Op, err.Image = c.op, r.ref.String()
	op, _ := errors.AsType[*net.OpError](cause)
	isTLSAlert := op != nil && op.Op == "remote error"
	if isTLSAlert && e.cfg.withheld != "" {
		err.Err, err.Message, permanent = ErrUnauthorized, "it requires a client certificate"+e.cfg.withheldNote(), true
		err.Next, err.jobRemedy = "ask an administrator for access", ""
	}
	if permanent {
		return &endpointError{retryPolicy: tryOtherEndpoint, err: err}
	}
	return &endpointError{retryPolicy: retryLater, err: err}
}
