package origin

import (
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/muster-hpc/muster/tests/registry"
)

func TestRedirectToAnotherRegistry(t *testing.T) {
	for _, user := range []string{"", "back"} {
		back := newWorld(t, registry.Options{})
		tokens := back.requireTokens(registry.TokenOptions{User: user, Password: "p"})
		front := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			http.Redirect(w, r, "http://"+back.Addr+r.URL.Path, http.StatusTemporaryRedirect)
		}))
		t.Cleanup(front.Close)
		host := front.Listener.Addr().String()
		secrets, want := Secrets{host: "front:hunter2"}, ""
		if user != "" {
			secrets[back.Addr], want = "back:p", basic(Credential{Username: user, Password: "p"})
		}
		repo := openRepo(t, newClient(t, patient(secrets.Credentials())), host+"/test:one")
		if _, err := repo.Resolve(t.Context(), "linux/amd64"); err != nil {
			t.Fatal(err)
		}
		wantRange(t, repo, middle)
		tokens.Revoke()
		wantRange(t, repo, middle)
		if log := back.Log(anyToken); len(log) != 2 || log[0].Auth != want || log[1].Auth != want {
			t.Errorf("token requests: %+v", log)
		}
		_, err := repo.Manifest(t.Context(), "absent")
		wantError(t, err, ErrNotFound)
		if n := back.Count(registry.Match{Ref: "absent"}); n != 1 {
			t.Errorf("%d requests for a missing tag", n)
		}
	}
}

func TestTokenRedirectDropsCredentials(t *testing.T) {
	w := newWorld(t, registry.Options{})
	tokens := w.requireTokens(registry.TokenOptions{})
	realm := httptest.NewServer(http.RedirectHandler("http://"+tokens.Addr()+"/token", http.StatusFound))
	defer realm.Close()
	w.Inject(anyBlob, 1, registry.Answer(401, "", "Www-Authenticate", `Bearer realm="`+realm.URL+`"`))
	wantRange(t, w.open(patient(Secrets{w.Addr: "u:hunter2"}.Credentials())), middle)
	if log := w.Log(anyToken); len(log) != 1 || log[0].Auth != "" {
		t.Errorf("token requests: %+v", log)
	}
}

func TestExpiredToken(t *testing.T) {
	for name, o := range map[string]registry.TokenOptions{
		"400 without a challenge": {Refused: 400},
		"stated lifetime":         {Refused: 404, TTL: 2 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := newWorld(t, registry.Options{})
			tokens := w.requireTokens(o)
			repo := w.open(patient(nil))
			wantRange(t, repo, middle)
			time.Sleep(o.TTL)
			tokens.Revoke()
			wantRange(t, repo, middle)
			if n := tokens.Issued(); n != 2 {
				t.Errorf("%d tokens", n)
			}
		})
	}
}

func FuzzParseToken(f *testing.F) {
	f.Add([]byte(`{"token":"a","expires_in":"300"}`))
	f.Fuzz(func(t *testing.T, body []byte) {
		now := time.Now()
		if got, ok := parseToken(body, now); ok && (got.value == "" || !got.renewAt.IsZero() && !got.renewAt.After(now)) {
			t.Errorf("%+v", got)
		}
	})
}

func TestSignedSchema1(t *testing.T) {
	w := newWorld(t, registry.Options{})
	w.Inject(registry.Match{Kind: registry.Manifest}, 0,
		registry.Answer(200, `{"schemaVersion":1,"fsLayers":[],"signatures":[]}`, "Docker-Content-Digest", string(layer().Digest)))
	_, err := w.open(quick()).Resolve(t.Context(), "")
	wantError(t, err, ErrUnsupported, "schema 1")
}
