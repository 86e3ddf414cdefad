package outage

import (
	"context"
	"errors"
	"net/http/httptrace"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

var (
	app    = origin.Reference{Registry: "127.0.0.1:1", Repository: "app", Tag: "latest"}
	v1, v2 = ztoc.DigestOf([]byte("1")), ztoc.DigestOf([]byte("2"))
)

func newCache(t testing.TB) *store.Store {
	cache, err := store.Open(t.TempDir()+"/store", store.Options{})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { cache.Close() })
	return cache
}

func TestTagKeepsItsNewestVersion(t *testing.T) {
	cache := newCache(t)
	tag := TagOf(cache, 1000, app, "")
	for _, step := range []struct {
		what string
		do   func()
		want ztoc.Digest
	}{
		{"a first version of unknown age", func() { tag.Learn(Version{Digest: v1}) }, v1},
		{"another of unknown age", func() { tag.Learn(Version{Digest: v2}) }, v1},
		{"a confirmation", func() { tag.Confirm(v2) }, v2},
		{"an earlier confirmation", func() { tag.Learn(Version{v1, time.Now().Add(-time.Hour)}) }, v2},
		{"a later one", func() { tag.Learn(Version{v1, time.Now().Add(time.Hour)}) }, v1},
		{"another user's", func() { TagOf(cache, 1001, app, "").Confirm(v2) }, v1},
		{"the registry, despite the other node's clock", func() { tag.Confirm(v2) }, v2},
		{"one that names the node's platform", func() { TagOf(cache, 1000, app, origin.DefaultPlatform()).Confirm(v1) }, v1},
		{"a deleted tag", tag.Forget, ""},
		{"a record of 0.4.0", func() { _ = cache.PutBytes(store.KindRef, tag.Key, []byte(v1)) }, v1},
	} {
		step.do()
		if got := tag.Version().Digest; got != step.want {
			t.Errorf("after %s: got %s, want %s", step.what, got, step.want)
		}
	}
}

func FuzzTagRecord(f *testing.F) {
	f.Add(string(v1))
	f.Add(string(v1) + " 1800000000000000000")
	f.Add(" 1")
	tag := TagOf(newCache(f), 0, app, "")
	f.Fuzz(func(t *testing.T, text string) {
		if err := tag.cache.PutBytes(store.KindRef, tag.Key, []byte(text)); err != nil {
			t.Skip(err)
		}
		parsed := tag.Version()
		tag.write(parsed)
		if again := tag.Version(); again != parsed {
			t.Errorf("%q reads as %v, and then as %v", text, parsed, again)
		}
	})
}

func TestOnlyANodeThatNeverConnectedHasNoRoute(t *testing.T) {
	down := &origin.Error{Image: app.String(), Message: "connection refused", Err: origin.ErrUnreachable}
	refused := func(context.Context) error { return down }
	failing := func(ctx context.Context) error {
		httptrace.ContextClientTrace(ctx).GotConn(httptrace.GotConnInfo{})
		return down
	}
	stalling := func(ctx context.Context) error {
		httptrace.ContextClientTrace(ctx).ConnectDone("tcp", app.Registry, nil)
		return down
	}
	working := func(context.Context) error { return nil }
	for name, c := range map[string]struct {
		requests []func(context.Context) error
		noRoute  bool
	}{
		"the first attempt":       {[]func(context.Context) error{refused}, true},
		"a later attempt":         {[]func(context.Context) error{refused, refused}, true},
		"an error of the server":  {[]func(context.Context) error{refused, failing}, false},
		"a stalled TLS handshake": {[]func(context.Context) error{refused, stalling}, false},
		"after such an error":     {[]func(context.Context) error{failing, refused}, false},
		"after a successful pull": {[]func(context.Context) error{refused, working, refused}, false},
	} {
		contact := ContactOf(newCache(t), app)
		contact.HasFallback = func() bool { return true }
		var err error
		for _, request := range c.requests {
			err = contact.Ask(t.Context(), request)
		}
		asText := errors.New(origin.Explain(app.String(), err).Error())
		if !errors.Is(err, origin.ErrUnreachable) || IsNoRoute(asText) != c.noRoute {
			t.Errorf("%s: %v", name, err)
		}
	}
}
