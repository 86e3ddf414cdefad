package origin

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/internal/slots"
)

const (
	maxToken     = 64 << 10 // bytes of a token server's response
	maxTokenHops = 3        // redirects of a token request
)

// An accessToken is a token server's response.
type accessToken struct {
	value   string
	renewAt time.Time // zero: no lifetime was stated
}

// fetchToken follows distribution's token and OAuth2 specifications. Servers differ in which of the two they accept.
func (a *authorizer) fetchToken(ctx context.Context, ch challenge, cred Credential) (accessToken, error) {
	e := a.e
	realm, err := url.Parse(ch.params["realm"])
	if err != nil || realm.Host == "" || realm.Scheme != "https" && realm.Scheme != "http" || realm.User != nil {
		return accessToken{}, &Error{Host: e.host, Message: "its challenge names no usable token server: " + clean(ch.params["realm"]), Err: ErrProtocol}
	}
	scopes := []string{a.scope}
	for s := range strings.FieldsSeq(ch.params["scope"]) {
		if !slices.Contains(scopes, s) {
			scopes = append(scopes, s)
		}
	}
	query, form := realm.Query(), url.Values{"scope": {strings.Join(scopes, " ")}, "client_id": {"muster"}}
	query["scope"] = scopes
	if service := ch.params["service"]; service != "" {
		query.Set("service", service)
		form.Set("service", service)
	}
	get, post := tokenRequest{url: *realm, cred: cred}, tokenRequest{url: *realm, form: form}
	get.url.RawQuery = query.Encode()
	first, second := get, post
	if cred.IdentityToken != "" {
		form.Set("grant_type", "refresh_token")
		form.Set("refresh_token", cred.IdentityToken)
		first, second = post, get
	} else {
		form.Set("grant_type", "password")
		form.Set("username", cred.Username)
		form.Set("password", cred.Password)
	}
	t, err := e.requestToken(ctx, first)
	var failure *Error
	wrongForm := []int{http.StatusBadRequest, http.StatusNotFound, http.StatusMethodNotAllowed}
	if !cred.Empty() && errors.As(err, &failure) && slices.Contains(wrongForm, failure.Status) {
		t, err = e.requestToken(ctx, second)
	}
	denials := []int{0, http.StatusBadRequest, http.StatusUnauthorized, http.StatusForbidden}
	if a.everWorked() && errors.As(err, &failure) && !Unavailable(err) && !slices.Contains(denials, failure.Status) {
		failure.Err = ErrUnreachable // it has issued tokens before: this is a proxy's answer for a server that is down
	}
	return t, err
}

// A tokenRequest is a POST of form, or else a GET with cred.
type tokenRequest struct {
	url  url.URL
	cred Credential
	form url.Values
}

// requestToken sends q and follows redirects. Credentials do not follow to another host.
func (e *endpoint) requestToken(ctx context.Context, q tokenRequest) (accessToken, error) {
	for hops := 0; ; hops++ {
		if q.url.Scheme == "http" && e.baseURL().Scheme == "https" && !e.cfg.eitherScheme && !e.c.plain(q.url.Host) {
			return accessToken{}, &Error{Host: e.host, Message: "a registry with TLS names a token server without it: " + q.url.Host, Next: "credentials are not sent there; tell the registry's administrator", Err: ErrUnauthorized}
		}
		failure := &Error{Op: "token", Host: q.url.Host, Err: ErrUnauthorized}
		resp, body, err := e.sendTokenRequest(ctx, q)
		if ctx.Err() != nil {
			return accessToken{}, context.Cause(ctx)
		}
		if err != nil {
			failure, _ = e.c.transportError(e.loginHost(), q.url.Host, err)
			failure.Op = "token"
			return accessToken{}, failure
		}
		failure.Status, failure.Message = resp.StatusCode, registryMessage(resp.Header.Get("Content-Type"), body)
		switch status := resp.StatusCode; {
		case status == http.StatusOK:
			if t, ok := parseToken(body, time.Now()); ok {
				return t, nil
			}
			failure.Message, failure.Err = "the response holds no valid token", ErrProtocol
		case isRedirect(status):
			next, err := resp.Location()
			if err != nil || hops == maxTokenHops || q.form != nil && !sameOrigin(next, &q.url) {
				failure.Message = "the token server's redirect cannot be followed"
				break
			}
			if !sameOrigin(next, &q.url) {
				q.cred = Credential{}
			}
			q.url = *next
			continue
		case retryableStatus(status) || status >= http.StatusInternalServerError:
			failure.Err = ErrUnreachable
			if status == http.StatusTooManyRequests {
				failure.Err = ErrTooMany
			}
			if !isOptional(ctx) {
				failure.RetryAfter = retryAfter(resp.Header, time.Now())
				e.pauseFor(failure.RetryAfter)
			}
		}
		return accessToken{}, failure
	}
}

func (e *endpoint) sendTokenRequest(ctx context.Context, q tokenRequest) (resp *http.Response, body []byte, err error) {
	slot, err := e.c.slots.Acquire(slots.Urgent(ctx), q.url.Host, nil) // all requests of the scope wait for the token
	if err != nil {
		return nil, nil, err
	}
	defer slot.Release()
	ctx, cancel := context.WithTimeout(ctx, e.idle()) // a response is a few hundred bytes
	defer cancel()
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, q.url.String(), strings.NewReader(q.form.Encode()))
	if err != nil {
		return nil, nil, unwrapURLError(err)
	}
	client := e.other
	if q.url.Host == e.host {
		client = e.own
		maps.Copy(r.Header, e.cfg.header)
	}
	r.Header.Set("User-Agent", e.c.userAgent())
	if q.form != nil {
		r.Method = http.MethodPost
		r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	} else if !q.cred.Empty() {
		r.Header.Set("Authorization", basic(q.cred))
	}
	rec, begun := Request{Kind: KindToken, Method: r.Method, Host: r.URL.Host, Mirror: e.mirror}, time.Now()
	if resp, err = client.Do(r); err == nil {
		defer resp.Body.Close()
		rec.Status, rec.Waited = resp.StatusCode, time.Since(begun)
		body, err = io.ReadAll(io.LimitReader(resp.Body, maxToken+1))
	}
	rec.Bytes, rec.Duration, rec.Err = int64(len(body)), time.Since(begun), markAbandoned(r.Context(), unwrapURLError(err))
	if err == nil && rec.Status >= 400 && !retryableStatus(rec.Status) {
		rec.Err = ErrUnauthorized
	}
	e.c.record(rec)
	return resp, body, unwrapURLError(err)
}

// parseToken reads a token response. The lifetime counts from now, not from issued_at: clocks differ.
func parseToken(body []byte, now time.Time) (t accessToken, ok bool) {
	var doc struct {
		Token       string          `json:"token"`
		AccessToken string          `json:"access_token"`
		ExpiresIn   json.RawMessage `json:"expires_in"` // some servers quote it
	}
	if len(body) > maxToken || json.Unmarshal(body, &doc) != nil {
		return t, false
	}
	t.value = cmp.Or(doc.Token, doc.AccessToken)
	if n, ok := number(strings.Trim(string(doc.ExpiresIn), `"`)); ok && n > 0 && n < 1<<31 {
		lifetime := time.Duration(n) * time.Second
		t.renewAt = now.Add(lifetime - min(lifetime/10, 30*time.Second))
	}
	return t, t.value != "" && !strings.ContainsAny(t.value, "\r\n\x00")
}
