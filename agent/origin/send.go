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

	"github.com/muster-hpc/muster/agent/internal/await"
	"github.com/muster-hpc/muster/agent/internal/slots"
)

// An answer is a response with a status the call accepts; the caller closes it.
type answer struct {
	*http.Response
	e      *endpoint
	signed *url.URL // the kept redirect that led here; nil if none did
	rec    Request
	stop   context.CancelCauseFunc
	t0     time.Time
	conn   net.Conn // that it came over
	slot   *slots.Slot
	ctx    context.Context // of the request

	optional bool // see call.optional
}

// send sends one request; header is the Authorization for u's host. On success the caller owns the answer's body.
func (r *remote) send(ctx context.Context, e *endpoint, c *call, u *url.URL, same bool, header string) (*answer, error) {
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
	context.AfterFunc(own, slot.Release) // also if the caller abandons the answer
	a := &answer{slot: slot, ctx: own, e: e, optional: c.optional(ctx), stop: stop, t0: time.Now(), rec: Request{
		Kind: c.kind, Method: cmp.Or(c.method, http.MethodGet), Host: u.Host, Digest: c.digest, Range: c.rng, Mirror: e.mirror, Signed: !same, Attempt: c.tried,
	}}
	var body io.ReadCloser
	if c.body != nil {
		if body, err = c.body(); err != nil {
			stop(nil)
			return nil, fmt.Errorf("reading the data to push: %w", err)
		}
	}
	// The wait for an answer begins when the request has been written: an upload takes its time.
	wait := &silence{after: e.headerWait(c), do: func() { stop(errSilent) }}
	hedge := &silence{after: r.c.o.MirrorIdle, do: func() { await.Poke(c.slow) }}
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
		return nil, a.refuse(r, c, elsewhere, ErrProtocol, "an address that cannot be used", "")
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
	silent, preempted := context.Cause(own) == errSilent, a.preempted()
	if err != nil {
		cause := bare(err)
		switch {
		case ctx.Err() != nil:
			cause = context.Cause(ctx)
		case silent:
			cause = errSilent
		case preempted:
			cause = errPreempted
		}
		a.rec.Err = cause
		a.done()
		if ctx.Err() != nil || preempted {
			return nil, cause
		}
		return nil, r.broken(e, c, u.Host, cause)
	}
	a.Response = resp
	if same && resp.StatusCode != http.StatusBadRequest {
		e.schemeKnown.Store(true)
	}
	a.rec.Status, a.rec.Waited = resp.StatusCode, time.Since(a.t0)
	return a, nil
}

// silence does something a while after it began, unless it ends. The transport begins it from a goroutine
// of its own: perhaps twice (it sends again over a new connection when an idle one turns out dead), perhaps
// after the answer has come (a server may answer before it has read all).
type silence struct {
	after time.Duration
	do    func()

	mu    sync.Mutex
	timer *time.Timer
	ended bool
}

func (s *silence) begin() {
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

func (s *silence) end() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.ended = true
	if s.timer != nil {
		s.timer.Stop()
	}
}

var (
	errSilent    = errors.New("no answer")
	errPreempted = errors.New("interrupted for an urgent request")
)

// preempted reports whether the request has lost its slot. That is no failure: it is simply made again.
func (a *answer) preempted() bool { return context.Cause(a.ctx) == errPreempted }

// headerWait is how long a request's answer is waited for. Each try waits longer: a pull-through cache
// may need minutes until it has a large blob, and asking it again does not make it faster.
func (e *endpoint) headerWait(c *call) time.Duration {
	const longest = 2 * time.Minute
	idle := e.c.o.Idle
	if c.kind == KindUpload {
		return max(idle, longest) // storage may copy what was uploaded before it answers
	}
	return max(idle, min(idle<<min(c.tried, 10), longest))
}

// failed puts the endpoint in back-off after a response that turned out to be useless.
func (a *answer) failed() {
	if !a.optional {
		a.e.failed(a.t0)
	}
}

// readRest reads up to limit more bytes of the body, for a bounded time.
func (a *answer) readRest(limit int64) []byte {
	stop := a.stop
	defer time.AfterFunc(a.e.idle(), func() { stop(errStalled) }).Stop()
	b, _ := io.ReadAll(io.LimitReader(a.Body, limit))
	a.rec.Bytes += int64(len(b))
	return b
}

// done ends the request and reports it, once.
func (a *answer) done() {
	if a.stop == nil {
		return
	}
	a.stop(nil)
	a.stop = nil
	a.slot.Release()
	a.rec.Duration = time.Since(a.t0)
	a.e.c.record(a.rec)
}

// drop reads the little that may be left so that the connection can be used again, then ends.
func (a *answer) drop(err error) {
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

// refuse ends the answer and makes a refusal of it.
func (a *answer) refuse(r *remote, c *call, v verdict, sentinel error, message, next string) *refusal {
	err := &Error{Op: c.op, Image: r.ref.String(), Host: a.rec.Host, Status: a.rec.Status, Message: message, Next: next, Err: sentinel}
	if a.Response != nil && a.stop != nil {
		if message == "" {
			err.Message = registryMessage(a.Header.Get("Content-Type"), a.readRest(maxErrorBody))
		}
		a.drop(nil)
	}
	return &refusal{verdict: v, err: err}
}

// later reports whether a status is worth asking again.
func later(status int) bool {
	switch status {
	case http.StatusRequestTimeout, http.StatusTooEarly, http.StatusTooManyRequests,
		http.StatusInternalServerError, http.StatusBadGateway, http.StatusServiceUnavailable, http.StatusGatewayTimeout:
		return true
	}
	return status > 504
}

type quietKey struct{}

// OnQuiet has f told when a registry answers 429 to a request that is made with the context, and for how long it wants to be left alone (0: it did
// not say): at once, so that others can leave it alone too, while the request goes on to be made again when that time is over. f must be quick.
func OnQuiet(ctx context.Context, f func(time.Duration)) context.Context {
	return context.WithValue(ctx, quietKey{}, f)
}

// status turns a status that is no answer into a refusal.
func (r *remote) status(e *endpoint, c *call, a *answer) *refusal {
	s := a.StatusCode
	after := retryAfter(a.Header, time.Now())
	switch {
	case a.optional && (s == http.StatusTooManyRequests || later(s) && after > 0):
		return a.refuse(r, c, elsewhere, ErrTooMany, "", "")
	case s == http.StatusUnauthorized || s == http.StatusForbidden: // from a redirect target
		return a.refuse(r, c, elsewhere, ErrUnauthorized, "", "")
	case s == http.StatusTooManyRequests:
		// Everybody asks this host later, not only this call.
		e.quiet(max(after, 100*time.Millisecond))
		if tell, ok := a.Request.Context().Value(quietKey{}).(func(time.Duration)); ok {
			tell(after)
		}
		f := a.refuse(r, c, again, ErrTooMany, "", "try again later, or log in if you have not: anonymous users have lower rate limits")
		f.after = after
		return f
	case later(s):
		if after > 0 {
			e.quiet(after)
		}
		f := a.refuse(r, c, again, ErrUnreachable, "", "try again later")
		f.after = after
		return f
	case s == http.StatusNotFound:
		if e.mirror {
			e.misses.Put(r.path(c), true, missLife)
		}
		next := "check name and tag"
		if c.kind == KindBlob {
			next = "push the image again, or ask its owner to"
		}
		return a.refuse(r, c, elsewhere, ErrNotFound, "", next)
	case s == http.StatusRequestedRangeNotSatisfiable:
		return a.refuse(r, c, elsewhere, ErrDigest, "the blob is shorter than its descriptor says", "")
	case s == http.StatusBadRequest && e.needsTLS(a):
		f := a.refuse(r, c, again, ErrUnreachable, "", "")
		f.err.Cause = errNeedsTLS
		return f
	case s == http.StatusProxyAuthRequired:
		f := a.refuse(r, c, elsewhere, ErrUnauthorized, "the proxy requires authentication", "put user and password into HTTPS_PROXY")
		f.err.jobNext = "ask an administrator to put the proxy's user and password into the agent's HTTPS_PROXY"
		return f
	}
	f := a.refuse(r, c, elsewhere, ErrProtocol, "", "")
	if c.kind == KindUpload && strings.Contains(f.err.Message, "DIGEST_INVALID") {
		f.err.Err = ErrDigest
	} else if c.method == http.MethodPut { // it has answered earlier requests, so it is a registry
		f.err.Next = "ask the registry's administrator whether it accepts this media type and tag"
	}
	return f
}

// errNeedsTLS says that a host we spoke plain HTTP to wants TLS.
var errNeedsTLS = errors.New("the host requires TLS")

// needsTLS reports whether a 400 to plain HTTP is a TLS server's (the text is Go's and nginx's).
func (e *endpoint) needsTLS(a *answer) bool {
	if a.Request.URL.Scheme != "http" || a.rec.Signed || !loopback(e.host) && !e.cfg.eitherScheme {
		return false
	}
	b := a.readRest(4 << 10)
	s := strings.ToLower(string(b))
	a.Body.Close()
	a.Body = io.NopCloser(strings.NewReader(string(b)))
	return strings.Contains(s, "to an https server") || strings.Contains(s, "to https port")
}

// broken turns a failure below HTTP into a refusal: what time cannot heal is final.
func (r *remote) broken(e *endpoint, c *call, host string, cause error) *refusal {
	err, permanent := r.c.transportError(r.up.registry, host, cause)
	err.Op, err.Image = c.op, r.ref.String()
	if permanent {
		return &refusal{verdict: elsewhere, err: err}
	}
	return &refusal{verdict: again, err: err}
}
