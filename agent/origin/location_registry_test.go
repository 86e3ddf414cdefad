package origin

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/muster-hpc/muster/tests/registry"
)

const hostedRepo = "site/indexes"

var someEntry = strings.Repeat("a", 64)

// A hosted is a location in the imitation of a registry.
type hosted struct {
	registryLocation
	*registry.Imitation
	proxy *registry.Proxy
	t     *testing.T
}

func newHosted(t *testing.T, p registry.Personality, immutable bool) hosted {
	t.Parallel()
	h := hosted{t: t}
	var err error
	h.Imitation, err = registry.Imitate(t.TempDir(), p)
	h.must(err)
	h.ImmutableTags.Store(immutable)
	h.proxy, err = registry.StartProxy(h.Imitation)
	h.must(err)
	t.Cleanup(func() { h.proxy.Close() })
	o := quick()
	o.Idle = time.Minute
	o.Credentials = func(context.Context, string, string) (Credential, error) {
		return Credential{Username: "node", Password: h.Password()}, nil
	}
	l, err := newClient(t, o).IndexLocation(h.proxy.Addr + "/" + hostedRepo)
	h.must(err)
	h.registryLocation = l.(registryLocation)
	if p.NeedsRepository {
		h.fails(h.Put(t.Context(), someEntry, []byte("early")), "create the repository")
		h.must(h.Create(hostedRepo))
	}
	return h
}

func (h hosted) must(err error) {
	h.t.Helper()
	if err != nil {
		h.t.Fatal(err)
	}
}

func (h hosted) fails(err error, remedy string) {
	h.t.Helper()
	if err == nil || !strings.Contains(err.Error(), remedy) || strings.Contains(err.Error(), ":latest") {
		h.t.Errorf("got %v, want %q", err, remedy)
	}
}

// write replaces someEntry, and reads it back.
func (h hosted) write(content string) {
	h.t.Helper()
	h.must(h.Put(h.t.Context(), someEntry, []byte(content)))
	if got, err := h.Get(h.t.Context(), someEntry, 100); string(got) != content {
		h.t.Fatalf("read %q after writing %q: %v", got, content, err)
	}
}

func (h hosted) expectManifests(want int) {
	h.t.Helper()
	if got := h.Manifests(hostedRepo); got != want {
		h.t.Errorf("the repository has %d manifests, want %d", got, want)
	}
}

func (h hosted) prune(before time.Time, want int) {
	h.t.Helper()
	if n, err := h.Prune(h.t.Context(), before); n != want || err != nil {
		h.t.Errorf("pruned %d entries, want %d: %v", n, want, err)
	}
}

func TestLocationInHostedRegistries(t *testing.T) {
	for _, p := range registry.Personalities() {
		t.Run(p.Name, func(t *testing.T) { checkHosted(t, p, false) })
		if p.OffersImmutableTags() {
			t.Run(p.Name+" with immutable tags", func(t *testing.T) { checkHosted(t, p, true) })
		}
	}
}

func checkHosted(t *testing.T, p registry.Personality, immutable bool) {
	h := newHosted(t, p, immutable)
	if _, err := h.Get(ForUpdate(t.Context()), someEntry, 100); !errors.Is(err, ErrNotFound) {
		t.Fatalf("a writer's first read: %v", err)
	}
	for i := range 6 {
		h.write(fmt.Sprint("version ", i))
	}
	beforeLast := time.Now()
	h.write("last")
	h.Expire()
	h.write("last")
	if immutable {
		h.expectManifests(7)
	} else if !p.NoDeletion {
		h.expectManifests(1)
	}
	h.prune(beforeLast, 0)
	if p.NoDeletion || immutable && p.ProtectsTags {
		_, err := h.Prune(t.Context(), time.Now())
		h.fails(err, "its own tools")
	} else {
		h.prune(time.Now(), 1)
		h.expectManifests(0)
	}
	h.write("after pruning")
}

func TestPruneFindsWhatWritersCouldNotDelete(t *testing.T) {
	h := newHosted(t, registry.ArtifactRegistry, false)
	h.proxy.Inject(registry.Match{Method: http.MethodDelete}, 2, registry.Answer(http.StatusMethodNotAllowed, ""))
	for _, content := range []string{"a", "b", "c"} {
		h.write(content)
	}
	h.expectManifests(3)
	h.prune(time.Now(), 1)
	h.expectManifests(0)
}

func TestRevisionsEndWithTheirFirstTag(t *testing.T) {
	h := newHosted(t, registry.ECR, true)
	h.write("first")
	h.write("revised")
	first, err := h.manifest(t.Context(), entryPrefix+someEntry)
	h.must(err)
	h.must(h.delete(t.Context(), string(first.digest))) // as a lifecycle policy does
	h.write("new")
	h.prune(time.Now(), 1)
	h.expectManifests(0)
}

func TestWritersRaceForImmutableTags(t *testing.T) {
	h := newHosted(t, registry.Harbor, true)
	var writers sync.WaitGroup
	for i := range 8 {
		writers.Go(func() {
			if err := h.Put(t.Context(), someEntry, fmt.Append(nil, i)); err != nil {
				t.Error(err)
			}
		})
	}
	writers.Wait()
	h.write("last")
}

func TestWithheldEntryIsReplaced(t *testing.T) {
	h := newHosted(t, registry.Harbor, false)
	// After this refusal, the entry gets the types of an image, as in release 0.2.0.
	h.proxy.Inject(registry.Match{Kind: registry.Manifest, Method: http.MethodPut}, 1, registry.Answer(http.StatusUnsupportedMediaType, ""))
	h.must(h.Put(t.Context(), someEntry, []byte("old")))
	_, err := h.Get(t.Context(), someEntry, 100)
	h.fails(err, "requires no scans")
	h.must(h.Put(t.Context(), strings.Repeat("b", 64), []byte("other")))
	_, err = h.Prune(t.Context(), time.Now())
	h.fails(err, "its own tools")
	h.expectManifests(1)
	h.write("new")
}

func TestRedirectToTheSameHostIsReused(t *testing.T) {
	h := newHosted(t, registry.ArtifactRegistry, false)
	for want := 1; want <= 2; want++ {
		h.write("same")
		h.write("same")
		if n := h.proxy.Count(registry.Match{Status: http.StatusFound}); n != want {
			t.Errorf("%d redirects, want %d", n, want)
		}
		h.Expire()
	}
}

// An image has got the tag of an entry, and so looks like its earlier version.
func TestReplacedImageIsNotDeleted(t *testing.T) {
	h := newHosted(t, registry.ECR, false)
	image, err := h.upload(t.Context(), []byte("a layer"))
	h.must(err)
	other, err := h.upload(t.Context(), []byte("another"))
	h.must(err)
	image.config = other.config
	h.must(h.pushManifest(t.Context(), entryPrefix+someEntry, image, ""))
	h.write("entry")
	if n := h.proxy.Count(registry.Match{Method: http.MethodDelete}); n > 0 {
		t.Errorf("%d manifests were deleted", n)
	}
}
