package origin

import (
	"context"
	"errors"
	"net/http"
	"net/url"
	"regexp"
	"time"
)

const (
	maxHops     = 10 // redirects of one request, as in containerd
	maxExpired  = 8  // consecutive signed URLs of one request that are refused
	maxRenewals = 3 * maxCredentials
)

// An exchange is the series of HTTP requests that one call takes at one endpoint: it follows redirects, and renews
// tokens and signed URLs. Credentials never follow a redirect; another registry is authenticated with separately.
type exchange struct {
	r *remote
	e *endpoint
	c *call

	root   url.URL
	start  *url.URL // at the endpoint itself
	next   *url.URL
	signed *url.URL // the cached redirect for this blob; dropSigned compares it by pointer

	hops, expired, renewals int
	refusals                map[refusalKey]int
	restarted               bool // a refused token was discarded
}

type refusalKey struct {
	auth *authorizer
	cred Credential
}

// callEndpoint sends a call to one endpoint. If the endpoint fails, the error is an *endpointError. If ctx is done, it
// is the context's cause.
func (r *remote) callEndpoint(ctx context.Context, e *endpoint, c *call) (*response, error) {
	if c.tried > 0 {
		c.notifyRetry(ctx, nil)
	}
	root := e.baseURL()
	a, err := r.exchange(ctx, e, c, root)
	if err != nil && ctx.Err() == nil && e.switchScheme(root.Scheme, err) {
		a, err = r.exchange(ctx, e, c, e.baseURL())
	}
	if f, ok := errors.AsType[*endpointError](err); ok && f.retryPolicy == retryLater {
		c.notifyRetry(ctx, f.err)
	}
	return a, err
}

func (r *remote) exchange(ctx context.Context, e *endpoint, c *call, root url.URL) (*response, error) {
	x := &exchange{r: r, e: e, c: c, root: root, start: e.url(&root, r.ref, c), refusals: map[refusalKey]int{}}
	x.next = x.start
	if signed, ok := e.signed.Get(c.digest); ok && c.download() {
		x.next, x.signed = signed, signed
	}
	for {
		a, err := x.step(ctx)
		if err != nil {
			e.dropSigned(c.digest, x.signed) // the registry may redirect to another host next time
		}
		if a != nil || err != nil {
			return a, err
		}
	}
}

// step sends one request. It returns neither a response nor an error when another must follow.
func (x *exchange) step(ctx context.Context) (*response, error) {
	auth := x.authorizer()
	var sent authorization
	if auth != nil {
		sent = auth.fresh(ctx)
	}
	a, err := x.r.send(ctx, x.e, x.c, x.next, sameOrigin(x.next, &x.root), sent.header)
	if err == errPreempted {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	a.signed = x.signed
	if x.c.header.Get("Range") != "" && isMislabeledPart(a.Response) {
		a.StatusCode = http.StatusPartialContent
	}
	status := a.StatusCode
	if auth != nil && (x.c.acceptsStatus(status) || isRedirect(status)) {
		auth.recordSuccess(sent)
	}
	switch {
	case x.c.acceptsStatus(status):
		return a, nil
	case isRedirect(status):
		return nil, x.follow(a)
	case x.c.probe && (auth == nil || sent.header != "") && status != http.StatusNotFound:
		// The caller asks again with GET, so neither the token nor a signed URL is suspected.
	case x.isSignedURLRefused(status, auth):
		return nil, x.renewSignedURL(ctx, a)
	case auth != nil && x.needsToken(status, auth, sent):
		return nil, x.authenticate(ctx, a, auth, sent)
	}
	return nil, x.r.status(x.e, x.c, a)
}

func sameOrigin(a, b *url.URL) bool { return a.Scheme == b.Scheme && a.Host == b.Host }

func isRedirect(status int) bool {
	return status == 301 || status == 302 || status == 303 || status == 307 || status == 308
}

var registryPath = regexp.MustCompile(`/v2/(.+)/(?:manifests/[^/]+|(?:blobs|referrers)/\w+:\w+|tags/list)$`)

// authorizer returns the authorizer for the next request, or nil if it goes to plain storage.
func (x *exchange) authorizer() *authorizer {
	if sameOrigin(x.next, &x.root) {
		return x.e.auth(x.e.repository(x.r.ref), x.c.need == needPush)
	}
	query := x.next.Query()
	query.Del("ns")
	m := registryPath.FindStringSubmatch(x.next.Path)
	if m == nil || x.c.kind == KindBlob && len(query) > 0 {
		return nil
	}
	return x.e.redirectTarget(x.next).auth(m[1], false)
}

func (x *exchange) follow(a *response) error {
	next, err := a.Location()
	a.drop(nil)
	if x.hops++; err != nil || x.hops > maxHops || next.Host == "" || next.Scheme != "http" && next.Scheme != "https" {
		return a.closeWithError(x.r, x.c, tryOtherEndpoint, ErrProtocol, "an invalid or endless redirect", "")
	}
	if x.c.kind == KindUpload {
		return a.closeWithError(x.r, x.c, tryOtherEndpoint, ErrProtocol, "it redirects an upload to "+next.Host, "")
	}
	next.User = nil
	if x.c.download() {
		x.signed = next
		x.e.signed.Put(x.c.digest, next, time.Until(expiry(next, time.Now())))
	}
	x.next = next
	return nil
}

// isSignedURLRefused reports whether a signed URL was refused, so that the registry must be asked for a new redirect. Artifact
// Registry redirects to signed paths on its own host. A failure on that host counts only if the redirect was cached, because a fresh
// redirect may just need a token.
func (x *exchange) isSignedURLRefused(status int, auth *authorizer) bool {
	cached := x.signed != nil && x.hops == 0 && sameOrigin(x.next, &x.root)
	return (auth == nil || cached) && x.c.kind == KindBlob && !retryableStatus(status) && status != http.StatusRequestedRangeNotSatisfiable
}

// renewSignedURL starts over at the registry: the URL has expired, or the storage does not have the blob yet.
func (x *exchange) renewSignedURL(ctx context.Context, a *response) error {
	x.e.dropSigned(x.c.digest, x.signed)
	if x.expired++; x.expired > maxExpired {
		return a.closeWithError(x.r, x.c, tryOtherEndpoint, ErrNotFound, "the storage that "+x.e.host+" redirects to refuses", "tell the registry's administrator")
	}
	a.drop(nil)
	x.next, x.signed, x.hops = x.start, nil, 0
	if x.expired > 1 {
		return sleep(ctx, jitter(x.expired-2))
	}
	return nil
}

// needsToken reports whether a status calls for authentication. ECR Public reports an expired token with 400.
func (x *exchange) needsToken(status int, auth *authorizer, sent authorization) bool {
	if status == http.StatusNotFound { // some registries hide private repositories
		return x.renewals == 0 && sent.overdue
	}
	if status == http.StatusBadRequest {
		return x.renewals == 0 && sent.bearerToken() != "" && auth.everWorked() && x.c.kind != KindReferrers && x.c.kind != KindUpload
	}
	return status == http.StatusUnauthorized || status == http.StatusForbidden
}

// authenticate obtains a new Authorization header after sent was refused.
func (x *exchange) authenticate(ctx context.Context, a *response, auth *authorizer, sent authorization) error {
	epErr := a.closeWithError(x.r, x.c, tryOtherEndpoint, ErrUnauthorized, "", auth.e.loginHint())
	if !x.restarted && auth.everWorked() && sent.otherRealm(a.Header) {
		// nvcr.io answers an expired token with a token server that refuses anonymous users.
		x.restarted = true
		auth.discard(sent)
		return nil
	}
	key := refusalKey{auth, sent.cred}
	if sent.header != "" {
		x.refusals[key]++
	}
	limit := 2
	// A registry may forbid a manifest push even with a valid token, for example if the tag is immutable.
	forbidden := a.StatusCode == http.StatusForbidden && x.c.kind == KindManifest && x.c.method == http.MethodPut
	if auth.everWorked() && !x.c.optional(ctx) && !forbidden {
		limit = 7 // the token has expired; with fast rotation, its replacement may expire before use too
	}
	n := x.refusals[key]
	x.renewals++
	retry := n < limit || auth.reject(sent.cred)
	if !retry && !forbidden && sent.bearerToken() == "" { // with tokens, login finds out that a password has expired
		retry = auth.rejectExpired(ctx, sent.cred)
	}
	if x.renewals > maxRenewals || !retry {
		auth.forgetRejected()
		sent.explain(epErr.err)
		return epErr
	}
	if n > 2 {
		if err := sleep(ctx, jitter(n-3)); err != nil {
			return err
		}
	}
	err := auth.renew(ctx, sent, a.Header)
	if errors.Is(err, errNoChallenge) {
		return epErr
	}
	var cause *Error
	if !errors.As(err, &cause) {
		return err
	}
	failure := *cause
	failure.Image, failure.Op = x.r.ref.String(), x.c.op
	if cause.Op != "" {
		failure.Op += " (" + cause.Op + ")"
	}
	if failure.Next == "" && failure.Err == ErrUnauthorized {
		failure.Next = auth.e.loginHint()
	}
	if Unavailable(failure.Err) {
		return &endpointError{retryPolicy: retryLater, after: failure.RetryAfter, err: &failure}
	}
	auth.discard(sent) // later calls start over
	return &endpointError{retryPolicy: tryOtherEndpoint, err: &failure}
}
