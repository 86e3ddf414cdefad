package origin_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/ztoc"
)

// An agent's token has usually expired by the next job. Renewing it takes three responses, each of which comes in time.
func TestRenewingATokenIsNoOutage(t *testing.T) {
	var token atomic.Int64
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		time.Sleep(time.Duration(token.Load()) * 750 * time.Millisecond)
		switch valid := fmt.Sprint("t", token.Load()); {
		case r.URL.Path == "/token":
			fmt.Fprintf(w, `{"token":%q}`, valid)
		case r.Header.Get("Authorization") != "Bearer "+valid:
			w.Header().Set("WWW-Authenticate", `Bearer realm="http://`+r.Host+`/token"`)
			w.WriteHeader(http.StatusUnauthorized)
		default:
			w.Header().Set("Docker-Content-Digest", string(ztoc.DigestOf(nil)))
		}
	}))
	defer server.Close()
	client, err := origin.New(origin.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	ref, _ := origin.ParseReference(strings.TrimPrefix(server.URL, "http://") + "/app:1")
	repo, err := client.Repository(ref)
	for ; err == nil && token.Load() < 2; token.Add(1) {
		ctx, cancel := origin.FailFast(t.Context())
		_, err = repo.Digest(ctx, "1")
		cancel()
	}
	if err != nil {
		t.Fatal(err)
	}
}
