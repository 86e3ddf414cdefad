// Package enroll gets a node its certificate with a credential that it already has, so that no per-node secret has to
// be copied. The node trades the credential for a one-time token (peer.NewToken) at the issuer, and redeems that
// (peer.Join), which pins the cluster's CA.
//
// With MUNGE:
//
//  1. The node sends its name and a nonce to the issuer, in a MUNGE credential.
//  2. The issuer verifies that root encoded it. It answers with the nonce and the token, in a credential that only root
//     can decode.
//  3. The node verifies that root encoded the answer.
//
// Root on any node of the MUNGE realm can enroll under any name, just as it can act as any user towards the scheduler.
//
// With Slurm's own authentication, the same messages are encrypted with a key derived from Slurm's (slurmkey.go).
//
// With a bearer token, such as that of a Kubernetes pod, the node must know the CA beforehand to verify the issuer. The
// issuer derives the node's name from the token.
package enroll

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"strings"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/muster-hpc/muster/peer"
)

const (
	maxCredential = 8 << 10
	maxParallel   = 16 // credentials that the issuer verifies at once, when a whole cluster boots
	tokenLifetime = 5 * time.Minute
)

// unverified is for a node that does not know the CA yet. The Realm authenticates and encrypts both directions.
var unverified = &tls.Config{InsecureSkipVerify: true}

// Addr adds the issuer's default port to an address that has none.
func Addr(issuer string) string {
	if _, _, err := net.SplitHostPort(issuer); err != nil {
		return net.JoinHostPort(strings.Trim(issuer, "[]"), "7465")
	}
	return issuer
}

// Handler serves tokens of the CA in caDir. It is meant for peer.Issuer.Tokens.
func (m Realm) Handler(caDir string, log *slog.Logger) http.Handler {
	return handler(log, func(ctx context.Context, credential []byte) ([]byte, error) { return m.grant(ctx, caDir, credential) })
}

// handler answers each credential with what grant returns for it.
func handler(log *slog.Logger, grant func(context.Context, []byte) ([]byte, error)) http.Handler {
	slots := semaphore.NewWeighted(maxParallel)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		credential, err := io.ReadAll(io.LimitReader(r.Body, maxCredential))
		if err == nil {
			err = slots.Acquire(r.Context(), 1)
		}
		if err == nil {
			credential, err = grant(r.Context(), credential)
			slots.Release(1)
		}
		if err == nil {
			_, _ = w.Write(credential)
			return
		}
		log.Warn("enrollment failed", "from", r.RemoteAddr, "cause", err)
		if errors.Is(err, peer.ErrDenied) {
			http.Error(w, strings.TrimPrefix(err.Error(), peer.ErrDenied.Error()+": "), http.StatusUnauthorized)
		} else {
			http.Error(w, "see the issuer's log", http.StatusServiceUnavailable)
		}
	})
}

func (m Realm) grant(ctx context.Context, caDir string, credential []byte) ([]byte, error) {
	if bytes.HasPrefix(credential, []byte("MUNGE:")) { // a site may run both
		m.SlurmKey = ""
	}
	request, err := m.decode(ctx, credential, kindRequest)
	if err != nil {
		return nil, err
	}
	token, err := peer.NewToken(caDir, request.Name, tokenLifetime)
	if err != nil {
		return nil, err
	}
	return m.encode(ctx, message{Kind: kindResponse, Nonce: request.Nonce, Token: token})
}

// Join enrolls this node. At boot neither munged nor the issuer may be up yet, so it retries until ctx ends, unless it
// is refused.
func (m Realm) Join(ctx context.Context, issuer, name string) (*peer.Issued, error) {
	if err := m.Available(); err != nil {
		return nil, err
	}
	var last error
	for wait := 100 * time.Millisecond; ; wait = min(2*wait, 5*time.Second) {
		issued, err := m.join(ctx, Addr(issuer), name)
		if err == nil || errors.Is(err, peer.ErrDenied) {
			return issued, err
		}
		if last == nil || ctx.Err() == nil {
			last = err
		}
		select {
		case <-ctx.Done():
			return nil, fmt.Errorf("enroll at %s: %w", Addr(issuer), last)
		case <-time.After(wait):
		}
	}
}

func (m Realm) join(ctx context.Context, addr, name string) (*peer.Issued, error) {
	request := message{Kind: kindRequest, Name: name, Nonce: rand.Text()}
	credential, err := m.encode(ctx, request)
	if err != nil {
		return nil, err
	}
	if credential, err = post(ctx, addr, credential, unverified); err != nil {
		return nil, err
	}
	response, err := m.decode(ctx, credential, kindResponse)
	if err != nil {
		return nil, fmt.Errorf("response of %s: %w", addr, err)
	}
	if response.Nonce != request.Nonce {
		return nil, fmt.Errorf("%w: %s answered a different request", peer.ErrDenied, addr)
	}
	return peer.Join(ctx, addr, name, response.Token)
}

func post(ctx context.Context, addr string, credential []byte, verify *tls.Config) ([]byte, error) {
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, "https://"+addr+peer.TokenPath, bytes.NewReader(credential))
	if err != nil {
		return nil, err
	}
	t := &http.Transport{DisableKeepAlives: true, TLSClientConfig: verify}
	resp, err := t.RoundTrip(r)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(io.LimitReader(resp.Body, maxCredential))
	switch resp.StatusCode {
	case http.StatusOK:
		return body, err
	case http.StatusUnauthorized:
		return nil, fmt.Errorf("issuer %s: %w: %.200q", addr, peer.ErrDenied, bytes.TrimSpace(body))
	case http.StatusForbidden:
		return nil, fmt.Errorf("issuer %s: %w: it was not started with --munge", addr, peer.ErrDenied)
	}
	return nil, fmt.Errorf("%s: %.200q", resp.Status, bytes.TrimSpace(body))
}

// Enrolled reports whether the directory keys holds a valid certificate for name.
func Enrolled(keys, name string) bool {
	id, err := peer.LoadIdentity(keys)
	return err == nil && id.Name() == name && time.Until(id.Expires()) > time.Minute && !IsRevoked(keys)
}
