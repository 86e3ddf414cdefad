package origin

import (
	"cmp"
	"math/rand/v2"
	"net/http"
	"net/url"
	"sync"
	"sync/atomic"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"

	"github.com/muster-hpc/muster/agent/internal/memo"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/ztoc"
)

// An endpoint is a registry or one of its mirrors, with what was learned about it.
type endpoint struct {
	c      *Client
	host   string
	mirror bool
	cfg    hostConfig
	own    *http.Client           // for the endpoint itself
	other  *http.Client           // for hosts it redirects to: no client certificates, no headers of hosts.toml
	scheme atomic.Pointer[string] // overrides cfg.base.Scheme; see switchScheme

	schemeKnown   atomic.Bool  // it has responded over the current scheme
	answered      atomic.Bool  // it has served a request
	noRange       atomic.Bool  // it ignored the latest Range header
	fullStatus    atomic.Bool  // its latest response to a range was 200, which is legitimate if the range is the whole blob
	lastResort    atomic.Bool  // a mirror that had to be used while in back-off: it gets the registry's timeouts
	floor         atomic.Int64 // minimum rate in bytes per second; lowered while the whole endpoint is slow
	active        atomic.Int64 // number of body reads in progress
	bytesReceived atomic.Int64 // bytes received, for the rate of the whole host

	misses       memo.Map[string, bool]      // paths for which a mirror's 404 is trusted
	corruptBlobs memo.Map[ztoc.Digest, bool] // blobs that it has served corrupt, and for which it is the last choice
	signed       memo.Map[ztoc.Digest, *url.URL]
	auths        *lru.Cache[string, *authorizer] // by scope
	targets      *lru.Cache[url.URL, *endpoint]  // registries that it redirects to

	mu      sync.Mutex
	paused  time.Time // no request before then, at the endpoint's demand
	backoff time.Time // other endpoints are preferred until then
	fails   int       // consecutive back-offs
}

const (
	mirrorBackoff    = 30 * time.Second // doubled with each consecutive failure
	maxMirrorBackoff = 5 * time.Minute
	missTTL          = time.Minute
	maxPause         = time.Minute // limited because jobs share a client; a host that needs longer sends Retry-After again
	corruptTTL       = 10 * time.Minute
)

// endpoint makes the endpoint of a configured host. The caller holds Client.mu.
func (c *Client) endpoint(h hostConfig) *endpoint {
	e := c.newEndpoint(h)
	dial := cmp.Or(h.dial, min(c.o.Idle, 30*time.Second))
	e.own = c.httpClient(h, dial)
	h.clients, h.named = nil, false
	e.other = c.httpClient(h, dial)
	return e
}

func (c *Client) newEndpoint(h hostConfig) *endpoint {
	e := &endpoint{
		c: c, host: h.base.Host, mirror: h.mirror, cfg: h,
		auths: newCache[string, *authorizer](), targets: newCache[url.URL, *endpoint](),
	}
	e.misses.Size, e.corruptBlobs.Size, e.signed.Size = cacheEntries, cacheEntries, cacheEntries
	e.floor.Store(c.o.MinRate)
	return e
}

// redirectTarget holds the authentication state for a registry that e redirects to.
func (e *endpoint) redirectTarget(u *url.URL) *endpoint {
	base := url.URL{Scheme: u.Scheme, Host: u.Host}
	e.mu.Lock()
	defer e.mu.Unlock()
	t, ok := e.targets.Get(base)
	if !ok {
		t = e.c.newEndpoint(hostConfig{
			base: base, mirror: e.mirror, indirect: e.cfg.indirect || u.Host != e.host,
			anonymous: u.Scheme == "http" && !e.c.plain(u.Host),
		})
		t.own, t.other = e.other, e.other
		e.targets.Add(base, t)
	}
	return t
}

// idle is how long a response may stall.
func (e *endpoint) idle() time.Duration {
	if e.mirror && !e.lastResort.Load() {
		return e.c.o.MirrorIdle
	}
	return e.c.o.Idle
}

// baseURL returns the API root, with the scheme currently in use.
func (e *endpoint) baseURL() url.URL {
	u := e.cfg.base
	if s := e.scheme.Load(); s != nil {
		u.Scheme = *s
	}
	return u
}

func (e *endpoint) can(c *call) bool {
	switch c.need {
	case needPull:
		return e.cfg.pull
	case needResolve:
		return e.cfg.resolve
	default:
		return e.cfg.push && !e.mirror
	}
}

// pauseRemaining returns how much longer requests to e are paused.
func (e *endpoint) pauseRemaining(now time.Time) time.Duration {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.paused.Sub(now)
}

// pauseFor pauses all requests to e for d, up to maxPause.
func (e *endpoint) pauseFor(d time.Duration) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if t := time.Now().Add(min(d, maxPause)); t.After(e.paused) {
		e.paused = t
	}
}

// failed puts a mirror in back-off after a request that began at started. The registry is the last choice anyway.
func (e *endpoint) failed(started time.Time) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if !e.mirror || e.backoff.After(started) { // many requests notice one outage
		return
	}
	e.backoff = time.Now().Add(min(mirrorBackoff<<min(e.fails, 8), maxMirrorBackoff))
	e.fails++
}

// recordSuccess records a successful request. It ends the back-off if the request was sent in spite of it.
func (e *endpoint) recordSuccess(despiteBackoff bool) {
	e.answered.Store(true)
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.fails = 0; despiteBackoff {
		e.backoff = time.Time{}
	}
}

func (e *endpoint) demoted() bool {
	e.mu.Lock()
	defer e.mu.Unlock()
	return time.Now().Before(e.backoff)
}

// rank orders the candidates for c; lower is better.
func (e *endpoint) rank(c *call) (n int) {
	if c.rng.Start > 0 && e.noRange.Load() {
		n++
	}
	if e.demoted() {
		n += 2
	}
	if e.corruptBlobs.Has(c.digest) {
		n += 4
	}
	return n
}

// reject makes e the last choice for a blob for a while.
func (e *endpoint) reject(d ztoc.Digest) {
	e.corruptBlobs.Put(d, true, corruptTTL)
	e.signed.Put(d, nil, 0) // the redirect target may be at fault
}

// dropSigned forgets u, unless another request has replaced it meanwhile.
func (e *endpoint) dropSigned(d ztoc.Digest, u *url.URL) {
	if kept, _ := e.signed.Get(d); kept == u {
		e.signed.Put(d, nil, 0)
	}
}

// auth returns the authorizer for a repository.
func (e *endpoint) auth(repository string, push bool) *authorizer {
	scope := "repository:" + repository + ":pull"
	if push {
		scope += ",push"
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	a, ok := e.auths.Get(scope)
	if !ok {
		a = &authorizer{e: e, repository: repository, scope: scope, renewing: make(chan struct{}, 1)}
		e.auths.Add(scope, a)
	}
	return a
}

// expiry returns the time until which a signed URL is reused. It reads the expiration parameters of S3, Google and
// Azure, and subtracts a margin. Without them it guesses, which is safe because a refused URL is renewed.
func expiry(u *url.URL, now time.Time) time.Time {
	const guess, margin = 5 * time.Minute, 10 * time.Second
	q := u.Query()
	end := now.Add(guess)
	for _, p := range []string{"X-Amz-", "X-Goog-"} {
		t, err := time.Parse("20060102T150405Z", q.Get(p+"Date"))
		if n, ok := number(q.Get(p + "Expires")); ok && err == nil && n < 1<<31 {
			end = t.Add(time.Duration(n) * time.Second)
		}
	}
	if n, ok := number(q.Get("Expires")); ok && n < 1<<40 {
		end = time.Unix(n, 0)
	}
	if t, err := time.Parse(time.RFC3339, q.Get("se")); err == nil {
		end = t
	}
	if limit := now.Add(time.Hour); end.After(limit) {
		end = limit
	}
	return end.Add(-min(margin, max(0, end.Sub(now)/4)))
}

// jitter returns a random delay for retry n. Its upper bound starts at 0.2 s and doubles up to 10 s.
func jitter(n int) time.Duration {
	return time.Duration(rand.Int64N(int64(min(200*time.Millisecond<<min(n, 10), 10*time.Second)))) + time.Millisecond
}

var sleep = await.Sleep
