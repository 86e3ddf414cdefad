package origin

import (
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/muster-hpc/muster/ztoc"
)

// An authorizer holds the Authorization header for one scope of one endpoint. All requests of the scope share it: the
// first that finds it expired renews it, and the others wait for the result.
type authorizer struct {
	e                 *endpoint
	repository, scope string
	renewing          chan struct{} // capacity 1: full during a renewal

	mu       sync.Mutex
	state    authorization
	accepted bool         // a header has worked: a later refusal means expiry, not wrong credentials
	rejected []Credential // refused by the registry for this scope
}

// An authorization is a header and what it was made from.
type authorization struct {
	header     string // empty until the endpoint demands one
	generation int
	renewAt    time.Time // zero means renew only after a refusal
	overdue    bool      // its renewal failed, so any refusal probably means that it has expired
	cred       Credential
	challenges []challenge
	problem    string // why better credentials were not used, as a suffix for error messages
	timedOut   bool   // that problem is a lookup that took too long
}

// explain adds to a denial why better credentials were not used. After a timeout, the user may well have access.
func (a authorization) explain(denial *Error) {
	denial.Message += a.problem
	if a.timedOut {
		denial.Err, denial.Next = ErrUnreachable, "check the credential helper, and try again"
	}
}

func (a authorization) bearerToken() string {
	if token, ok := strings.CutPrefix(a.header, "Bearer "); ok {
		return token
	}
	return ""
}

func (a *authorizer) current() authorization {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.state
}

// fresh returns the current authorization, after renewing a token that is about to expire. If renewal fails, it returns
// the old token, which may still work.
func (a *authorizer) fresh(ctx context.Context) authorization {
	old := a.current()
	if old.renewAt.IsZero() || time.Now().Before(old.renewAt) {
		return old
	}
	err := a.renew(ctx, old, nil)
	a.mu.Lock()
	defer a.mu.Unlock()
	if err != nil && ctx.Err() == nil && a.state.generation == old.generation {
		a.state.renewAt, a.state.overdue = time.Time{}, true
		a.state.generation++ // requests queued for the same renewal do not repeat it
	}
	return a.state
}

// discard forgets a refused header, unless another request has replaced it. The next request is sent without one, as a
// new client's would be.
func (a *authorizer) discard(refused authorization) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if refused.header != "" && a.state.generation == refused.generation {
		a.state = authorization{generation: refused.generation + 1, challenges: refused.challenges}
	}
}

// otherRealm reports whether a response names another token server than the one that issued a's token.
func (a authorization) otherRealm(h http.Header) bool {
	realm := func(list []challenge) string {
		if i := slices.IndexFunc(list, func(c challenge) bool { return c.scheme == "bearer" }); i >= 0 {
			return list[i].params["realm"]
		}
		return ""
	}
	named := realm(challengesOf(h))
	return a.bearerToken() != "" && named != "" && named != realm(a.challenges)
}

func challengesOf(h http.Header) (list []challenge) {
	for _, v := range h.Values("Www-Authenticate") {
		list = append(list, parseChallenges(v)...)
	}
	return list
}

func (a *authorizer) recordSuccess(sent authorization) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.accepted = a.accepted || sent.header != ""
}

func (a *authorizer) everWorked() bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.accepted
}

// reject excludes cred from renewals, and reports whether anything is left to try.
func (a *authorizer) reject(cred Credential) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	if slices.Contains(a.rejected, cred) {
		return true
	}
	if cred.Empty() || a.accepted {
		return false
	}
	a.rejected = append(a.rejected, cred)
	return true
}

// rejectExpired excludes a credential that has stopped working, if there is another to try. It reports whether it has done so.
func (a *authorizer) rejectExpired(ctx context.Context, cred Credential) bool {
	if cred.Empty() {
		return false
	}
	a.mu.Lock()
	rejected := append(slices.Clone(a.rejected), cred)
	a.mu.Unlock()
	other, _ := a.e.c.credential(ctx, a.e, a.repository, rejected)
	if other.Empty() {
		return false
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.rejected = rejected
	return true
}

// forgetRejected lets the next call start over, since access may be granted meanwhile.
func (a *authorizer) forgetRejected() {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.rejected = nil
}

const renewTimeout = 30 * time.Second

var errNoChallenge = errors.New("the host does not say how to authenticate")

// renew replaces old, using the challenges in h. It returns at once if another request has done so meanwhile.
func (a *authorizer) renew(ctx context.Context, old authorization, h http.Header) error {
	select {
	case a.renewing <- struct{}{}:
		defer func() { <-a.renewing }()
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	if a.current().generation != old.generation {
		return nil
	}
	challenges := challengesOf(h)
	if len(challenges) == 0 {
		challenges = old.challenges // ECR sends none for an expired token
	}
	if len(challenges) == 0 {
		return errNoChallenge
	}
	// Bounded as a whole, because all requests of the scope wait for it.
	ctx, cancel := context.WithTimeoutCause(ctx, renewTimeout, &Error{Op: "token", Host: a.e.host, Message: "no response within " + renewTimeout.String(), Err: ErrUnreachable})
	defer cancel()
	if !isOptional(ctx) { // a distant registry needs several handshakes, but it is up
		watchdogOf(ctx).credit(stallTimeout)
		defer watchdogOf(ctx).credit(stallTimeout)
	}
	next, err := a.login(ctx, challenges)
	if err != nil {
		a.forgetRejected()
		return err
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	next.generation = a.state.generation + 1
	a.state = next
	return nil
}

// login tries the user's credentials in turn and then none, so that stale ones do not block a public image.
func (a *authorizer) login(ctx context.Context, challenges []challenge) (authorization, error) {
	a.mu.Lock()
	rejected := slices.Clone(a.rejected)
	a.mu.Unlock()
	for {
		cred, broken := a.e.c.credential(ctx, a.e, a.repository, rejected)
		next := authorization{cred: cred, challenges: challenges}
		for _, c := range rejected {
			next.problem += " (the " + c.String() + " was rejected)"
		}
		if broken != nil {
			next.problem += " (finding credentials: " + clean(broken.Error()) + ")"
			next.timedOut = errors.Is(broken, context.DeadlineExceeded)
		}
		err := a.respond(ctx, &next)
		var denied *Error
		if !errors.As(err, &denied) || denied.Err != ErrUnauthorized {
			return next, err
		}
		if cred.Empty() || denied.Status == 0 {
			next.explain(denied)
			return next, denied
		}
		rejected = append(rejected, cred)
	}
}

// respond sets the header for the best of next's challenges, Bearer before Basic.
func (a *authorizer) respond(ctx context.Context, next *authorization) error {
	offered := func(scheme string) int {
		return slices.IndexFunc(next.challenges, func(c challenge) bool { return c.scheme == scheme })
	}
	switch cred, bearer := next.cred, offered("bearer"); {
	case cred.RegistryToken != "":
		next.header = "Bearer " + cred.RegistryToken
	case bearer >= 0:
		t, err := a.fetchToken(ctx, next.challenges[bearer], cred)
		if err != nil {
			return err
		}
		next.header, next.renewAt = "Bearer "+t.value, t.renewAt
	case offered("basic") < 0:
		return &Error{Host: a.e.host, Message: fmt.Sprintf("authentication scheme %.50q is not supported, only Basic and Bearer", next.challenges[0].scheme), Err: ErrUnauthorized}
	case cred.Empty():
		return &Error{Host: a.e.host, Message: "it requires a valid user name and password", Err: ErrUnauthorized}
	default:
		next.header = basic(cred)
	}
	return nil
}

func basic(c Credential) string {
	return "Basic " + base64.StdEncoding.EncodeToString([]byte(c.Username+":"+cmp.Or(c.Password, c.IdentityToken)))
}

func (r *remote) PullToken(ctx context.Context, d ztoc.Digest) (Credential, error) {
	e := r.up.endpoints[slices.IndexFunc(r.up.endpoints, func(e *endpoint) bool { return !e.mirror })]
	unsupported := &Error{Op: "token", Image: r.ref.String(), Host: e.host, Message: "it issues no tokens, or the token in use may cover other repositories", Err: ErrUnsupported}
	auth := e.auth(e.repository(r.ref), false)
	if cred, _ := r.c.credential(ctx, e, auth.repository, nil); cred.RegistryToken != "" {
		return Credential{}, unsupported
	}
	if auth.current().header == "" { // no challenge yet
		if _, err := r.BlobSize(ctx, d); err != nil {
			return Credential{}, err
		}
	}
	state := auth.fresh(ctx)
	if state.cred.RegistryToken != "" || state.header != "" && state.bearerToken() == "" {
		return Credential{}, unsupported
	}
	return Credential{RegistryToken: state.bearerToken()}, nil
}

func (c *Client) userAgent() string { return "muster/" + c.o.Version }
