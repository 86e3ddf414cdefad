package sociv2

import (
	"errors"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/tests/registry"
)

func siteWithoutReferrers(t *testing.T) *site {
	p := must(registry.StartProxy(must(registry.NewHandler(t.TempDir(), registry.Options{}))))
	t.Cleanup(func() { p.Close() })
	s := &site{T: t, name: p.Addr + "/app", proxy: p, client: must(origin.New(origin.Options{CertsDir: t.TempDir()}))}
	t.Cleanup(func() { s.client.Close() })
	must(registry.Push(t.Context(), s.name+":latest", layoutOf(t, imageFor("amd64", false)), ""))
	return s
}

func TestPublishWhereNothingCanBeAttached(t *testing.T) {
	for _, status := range []int{http.StatusBadRequest, http.StatusForbidden, http.StatusPreconditionFailed} {
		s := siteWithoutReferrers(t)
		s.proxy.Inject(registry.Match{Method: http.MethodPut, Path: "/manifests/sha256-"}, 0,
			registry.Answer(status, `{"errors":[{"code":"TAG_INVALID","message":"this tag is immutable"}]}`))
		r := s.publish("soci", "")
		if got := s.indexed("soci"); !slices.Equal(got, []string{"amd64"}) || !strings.Contains(r.Platforms[0].NotAttached, "immutable") {
			t.Errorf("status %d: indexed %v: %+v", status, got, r)
		}
		source := s.repo("latest")
		err := must(s.build(t.Context(), source.Reference(), "amd64")).Push(t.Context(), source)
		if err == nil || !strings.Contains(err.Error(), "--soci-v2-tag") {
			t.Errorf("status %d: attaching alone: %v", status, err)
		}
	}
}

func TestRefusedBlobPublishesNothing(t *testing.T) {
	s := siteWithoutReferrers(t)
	s.proxy.Inject(registry.Match{Method: http.MethodPut, Path: "/blobs/"}, 0, registry.Answer(http.StatusBadRequest, "quota exceeded"))
	_, err := Publish(t.Context(), s.client, s.repo("latest").Reference(), Options{Tag: "soci", Build: s.build})
	if _, missing := s.repo("latest").Manifest(t.Context(), "soci"); err == nil || !errors.Is(missing, origin.ErrNotFound) {
		t.Errorf("got %v, and for the tag %v", err, missing)
	}
}
