package origin

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/muster-hpc/muster/tests/registry"
)

// expire makes the tokens of a repository due for renewal.
func expire(repo Repository) {
	for _, e := range repo.(*remote).up.endpoints {
		for _, a := range e.auths.Values() {
			a.mu.Lock()
			a.state.renewAt = time.Now().Add(-time.Second)
			a.mu.Unlock()
		}
	}
}

// A token expires while its server fails. Whatever the registry makes of the old token, that is an outage, and the
// client works again afterwards.
func TestFailedRenewalIsAnOutage(t *testing.T) {
	var secondAsked atomic.Int32
	second := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		secondAsked.Add(1)
		w.WriteHeader(http.StatusUnauthorized)
	}))
	t.Cleanup(second.Close)
	refusals := map[string]registry.Action{
		"another realm": registry.Answer(401, "", "Www-Authenticate", `Bearer realm="`+second.URL+`",error="invalid_token"`),
		"400":           registry.Answer(400, ""),
		"403":           registry.Answer(403, ""),
		"404":           registry.Answer(404, ""),
	}
	failures := map[string]registry.Action{
		"503": registry.Answer(503, ""), "501": registry.Answer(501, ""), "429": registry.Answer(429, ""),
		"a proxy's 404": registry.Answer(404, "default backend"), "reset": registry.Reset(),
	}
	for refusal, refuse := range refusals {
		for failure, fail := range failures {
			t.Run(refusal+" after "+failure, func(t *testing.T) {
				t.Parallel()
				w := newWorld(t, registry.Options{})
				w.requireTokens(registry.TokenOptions{})
				o := patient(nil)
				o.MaxWait = 50 * time.Millisecond
				repo := w.open(o)
				wantRange(t, repo, middle)
				blobs := w.Log(anyBlob)
				old := blobs[len(blobs)-1].Auth
				var down atomic.Bool
				down.Store(true)
				w.Inject(registry.Match{Where: func(r *registry.Record) bool { return r.Auth == old }}, 0, refuse)
				w.Inject(registry.Match{Kind: registry.Token, Where: func(*registry.Record) bool { return down.Load() }}, 0, fail)
				expire(repo)
				if _, err := readRange(t.Context(), repo, layer().Digest, middle); !Unavailable(err) {
					t.Errorf("during the outage: %v", err)
				}
				down.Store(false)
				wantRange(t, repo, middle)
				if n := secondAsked.Load(); n > 0 {
					t.Errorf("%d requests to the server for expired tokens", n)
				}
			})
		}
	}
}

func TestBlobSizeWhenHeadIsRefused(t *testing.T) {
	for _, status := range []int{401, 403, 405} {
		t.Run(fmt.Sprint(status), func(t *testing.T) {
			w := newWorld(t, registry.Options{})
			tokens := w.requireTokens(registry.TokenOptions{})
			w.Inject(registry.Match{Kind: registry.Blob, Method: http.MethodHead}, 0, registry.Answer(status, ""))
			repo := w.open(patient(nil))
			for range 2 {
				if n, err := repo.BlobSize(t.Context(), layer().Digest); n != layerSize || err != nil {
					t.Errorf("size %d, %v", n, err)
				}
			}
			if n, sent := tokens.Issued(), w.Bytes(registry.Match{Kind: registry.Blob, Status: 206}); n != 1 || sent > 2 {
				t.Errorf("%d tokens, %d bytes", n, sent)
			}
			w.Inject(anyBlob, 0, registry.Answer(403, ""))
			_, err := w.open(patient(nil)).BlobSize(t.Context(), layer().Digest)
			wantError(t, err, ErrUnauthorized)
		})
	}
}

// The registry's outage decides, wherever hosts.toml lists it.
func TestMirrorsMissDoesNotHideAnOutage(t *testing.T) {
	server, mirror := newWorld(t, registry.Options{}), newWorld(t, registry.Options{})
	o := patient(nil)
	o.CertsDir, o.ResolveWait = t.TempDir(), 50*time.Millisecond
	text := fmt.Sprintf("server = \"http://%[1]s\"\n[host.\"http://%[1]s\"]\n[host.\"http://%[2]s\"]\n", server.Addr, mirror.Addr)
	writeFile(t, text, o.CertsDir, "upstream.example", "hosts.toml")
	server.Inject(registry.Match{}, 0, registry.Answer(503, ""))
	mirror.Inject(registry.Match{}, 0, registry.Answer(404, ""))
	_, err := openRepo(t, newClient(t, o), "upstream.example/test:one").Resolve(t.Context(), "")
	wantError(t, err, ErrUnreachable, "503")
}

func TestSlowCredentialHelperIsNoDenial(t *testing.T) {
	w := newWorld(t, registry.Options{})
	w.requireTokens(registry.TokenOptions{User: "u", Password: "hunter2"})
	o := patient(func(context.Context, string, string) (Credential, error) {
		return Credential{}, fmt.Errorf("docker-credential-ecr-login: %w", context.DeadlineExceeded)
	})
	o.ResolveWait = 50 * time.Millisecond
	_, err := w.open(o).Resolve(t.Context(), "")
	wantError(t, err, ErrUnreachable, "docker-credential-ecr-login")
}

func TestPauseEndsForLaterJobs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := new(endpoint)
		e.pauseFor(24 * time.Hour)
		if d := e.pauseRemaining(time.Now()); d != time.Minute {
			t.Errorf("paused for %v", d)
		}
	})
}
