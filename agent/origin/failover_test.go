package origin

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/tests/registry"
)

func TestMirrorIsTheOnlyWay(t *testing.T) {
	for name, faults := range map[string]struct{ server, mirror registry.Action }{
		"slow mirror, registry resets":   {registry.Reset(), registry.Delay(time.Second)},
		"slow mirror, registry silent":   {registry.Hang(), registry.Delay(time.Second)},
		"slow mirror, proxy forbids":     {registry.Answer(403, ""), registry.Delay(time.Second)},
		"mirror hiccup, registry resets": {registry.Reset(), registry.Answer(503, "")},
		"mirror hiccup, registry silent": {registry.Hang(), registry.Reset()},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			server, mirror := newWorld(t, registry.Options{}), newWorld(t, registry.Options{})
			server.Inject(registry.Match{}, 0, faults.server)
			mirror.Inject(registry.Match{}, 1, faults.mirror)
			o := mirrored(t, server, mirror.Addr)
			o.Idle = o.ResolveWait
			repo := openRepo(t, newClient(t, o), "upstream.example/test:one")
			if _, err := repo.Manifest(t.Context(), "one"); err != nil {
				t.Fatal(err)
			}
			if repo.(*remote).up.endpoints[0].demoted() {
				t.Error("the only working endpoint is in back-off")
			}
			wantRange(t, repo, middle)
		})
	}
}

func TestErrorNamesTheMirror(t *testing.T) {
	server, mirror := newWorld(t, registry.Options{}), newWorld(t, registry.Options{})
	server.Inject(registry.Match{}, 0, registry.Reset())
	o := mirrored(t, server, mirror.Addr)
	o.Idle, o.ResolveWait = o.ResolveWait, 100*time.Millisecond
	_, err := openRepo(t, newClient(t, o), "upstream.example/test:absent").Resolve(t.Context(), "")
	wantError(t, err, ErrUnreachable, server.Addr, mirror.Addr, "404")
}

// Whatever a mirror responds to the search for an index, it keeps serving the layers.
func TestIndexSearchKeepsTheMirror(t *testing.T) {
	for _, fault := range []registry.Action{registry.Answer(404, ""), registry.Answer(500, ""), registry.HTML(), registry.TooMany(time.Hour)} {
		t.Run("", func(t *testing.T) {
			t.Parallel()
			server, mirror := newWorld(t, registry.Options{}), newWorld(t, registry.Options{})
			server.Inject(registry.Match{}, 0, registry.Reset())
			mirror.Inject(registry.Match{Where: func(r *registry.Record) bool { return r.Kind != registry.Blob }}, 0, fault)
			o := mirrored(t, server, mirror.Addr)
			o.MirrorIdle = o.ResolveWait
			repo := openRepo(t, newClient(t, o), "upstream.example/test:one")
			ctx, cancel := Optional(t.Context())
			defer cancel()
			if x, _, _ := FindIndex(ctx, repo, Image{Digest: layer().Digest}); !x.Empty() {
				t.Errorf("found %+v", x)
			}
			wantRange(t, repo, middle)
			if n := server.Count(anyBlob); n != 0 {
				t.Errorf("%d blob requests to the registry", n)
			}
		})
	}
}

func TestRegistriesConf(t *testing.T) {
	server, backend := newWorld(t, registry.Options{}), newWorld(t, registry.Options{})
	backend.requireTokens(registry.TokenOptions{User: "u", Password: "hunter2"})
	// The mirror has a self-signed certificate, a path prefix and its own credentials.
	mirror := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		rest, ok := strings.CutPrefix(r.URL.Path, "/v2/cache/")
		if !ok {
			t.Errorf("the mirror is asked for %s", r.URL)
		}
		r.URL.Path = "/v2/" + rest
		registry.Upstream(backend.Addr).ServeHTTP(w, r)
	}))
	defer mirror.Close()
	userWith(t, mirror.Listener.Addr().String(), map[string]string{
		".docker/config.json": `{"auths":{"@HOST@/cache":` + authEntry("u:hunter2") + `}}`,
		"registries.conf": fmt.Sprintf(`registry = [
			{location = "%[1]s", mirror = [{location = "@HOST@/cache", insecure = true}]},
			{prefix = "%[1]s/old:1", location = "%[1]s/test:one"},
			{location = "%[1]s/banned", blocked = true},
		]`, server.Addr),
	})
	readAsUserAndAgent(t, server.repo+":one")
	if n := server.Count(registry.Match{}); n != 0 {
		t.Errorf("%d requests bypassed the mirror", n)
	}
	c := newClient(t, quick())
	if _, err := openRepo(t, c, server.Addr+"/old:1").Resolve(t.Context(), "linux/amd64"); err != nil {
		t.Error(err)
	}
	_, err := c.Repository(Reference{Registry: server.Addr, Repository: "banned/app", Tag: "1"})
	wantError(t, err, ErrUnauthorized, "blocked", "registries.conf")
}

func TestInsecureRegistryFallsBackToHTTP(t *testing.T) {
	w := newWorld(t, registry.Options{})
	o := patient(nil)
	o.CertsDir = userWith(t, w.Addr, map[string]string{
		"registries.conf":      "[[registry]]\nlocation = '@HOST@'\ninsecure = true",
		w.Addr + "/hosts.toml": "server = 'https://@HOST@'", // loopback would start with HTTP
	})
	wantRange(t, w.open(o), middle)
}
