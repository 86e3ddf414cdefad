package service

import (
	"errors"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/peer"
)

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// newDaemon returns a daemon that is not running, and the configuration that its next reload will read.
func newDaemon(t *testing.T) (*Daemon, *config.Config) {
	t.Setenv("NOTIFY_SOCKET", "")
	files, err := InitCluster(t.TempDir(), []string{"n1"}, time.Hour)
	check(t, err)
	id, err := peer.LoadIdentity(files.Hosts[0])
	check(t, err)
	st, err := store.Open(filepath.Join(t.TempDir(), "store"), store.Options{})
	check(t, err)
	t.Cleanup(func() { _ = st.Close() })
	cfg := config.Default()
	cfg.Cluster.Keys, cfg.Origin.CertsDir, cfg.Network.Control = files.Hosts[0], t.TempDir(), "127.0.0.1"
	d, err := New(Options{
		Config: cfg, Identity: id, Store: st, Level: new(slog.LevelVar),
		Load: func() (config.Config, error) { return cfg, nil },
	})
	check(t, err)
	return d, &cfg
}

func TestReloadAppliesOrReportsEverySetting(t *testing.T) {
	d, next := newDaemon(t)
	for i, s := range config.Settings(next) {
		*next = d.o.Config
		switch v := s.Value; v.Kind() {
		case reflect.String:
			v.SetString("debug")
		case reflect.Bool:
			v.SetBool(!v.Bool())
		case reflect.Slice:
			v.Set(reflect.ValueOf([]string{"127.0.0.9"}))
		case reflect.Float64:
			v.SetFloat(v.Float() + 1)
		default:
			v.SetInt(v.Int() + 1)
		}
		restart, err := d.apply()
		check(t, err)
		applied := sameValue(s.Value, config.Settings(&d.registries.Load().Config)[i].Value)
		if reported := slices.Equal(restart, []string{s.Key}); applied == reported {
			t.Errorf("%s: applied %v, restart needed for %v", s.Key, applied, restart)
		}
	}
}

// Any local user can use the mirror, so it obeys the same address policy as staging. Both follow a reload.
func TestReloadChangesRegistryPolicy(t *testing.T) {
	d, next := newDaemon(t)
	o, err := d.agentOptions()
	check(t, err)
	expect := func(want error) {
		t.Helper()
		s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if errors.Is(want, origin.ErrUnauthorized) {
				t.Error("a loopback service was contacted")
			}
			http.NotFound(w, r)
		}))
		defer s.Close()
		image := s.Listener.Addr().String() + "/x/y"
		job, err := o.Repository(image, nil)
		check(t, err)
		mirror, err := o.Mirror.Repository(image, origin.Credential{})
		check(t, err)
		for _, repo := range []origin.Repository{job, mirror} {
			if _, err := repo.Manifest(t.Context(), "1"); !errors.Is(err, want) {
				t.Errorf("got %v, want %v", err, want)
			}
		}
	}
	expect(origin.ErrUnauthorized)
	next.Agent.RegistryNetworks = []string{"127.0.0.1"}
	d.reload()
	expect(origin.ErrNotFound)

	d.o.Load = func() (config.Config, error) { return config.Default(), errors.New("line 3:\n bad") }
	d.reload()
	expect(origin.ErrNotFound)
	status, err := d.agent.Status(t.Context(), control.Caller{}, control.StatusRequest{})
	check(t, err)
	if got := status.Node.Problems; !slices.Equal(got, []string{"reload failed: line 3: bad"}) {
		t.Errorf("status after a failed reload: %q", got)
	}
}

func TestJoinUsesGossipPort(t *testing.T) {
	file := filepath.Join(t.TempDir(), "seeds")
	check(t, os.WriteFile(file, []byte("a # comment\r\nb:1\r\n"), 0o600))
	seeds, err := gossipSeeds([]string{"n[1-2]", "10.0.0.1", "::1", "[::2]", "c:2", "file:" + file, "dns:127.0.0.1"}, 99)
	check(t, err)
	got, err := seeds(t.Context())
	check(t, err)
	want := []string{"n1:99", "n2:99", "10.0.0.1:99", "[::1]:99", "[::2]:99", "c:2", "a:99", "b:1", "127.0.0.1:99"}
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestProfiler(t *testing.T) {
	for _, addr := range []string{":0", "0.0.0.0:0", "127.0.0.1", "true"} {
		if _, err := startProfiler(addr); !errors.Is(err, ErrConfig) {
			t.Errorf("%q: %v", addr, err)
		}
	}
	s, err := startProfiler("127.0.0.1:0")
	check(t, err)
	defer s.Close()
	r, err := (&http.Client{Timeout: time.Minute}).Get("http://" + s.Addr + "/debug/pprof/heap")
	check(t, err)
	defer r.Body.Close()
	if r.StatusCode != http.StatusOK {
		t.Error(r.Status)
	}
}
