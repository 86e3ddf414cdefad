package pullthrough

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"sync/atomic"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/internal/swarm/authz"
	"github.com/muster-hpc/muster/agent/internal/swarm/backoff"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/internal/swarm/catalog"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/telemetry"
	"github.com/muster-hpc/muster/agent/mirror"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

var (
	anonymous = mirror.Request{Registry: "registry.test", Repository: "a"}
	alice     = mirror.Request{Registry: "registry.test", Repository: "a", Credential: origin.Credential{Username: "alice", Password: "secret"}}
)

// A testRegistry has one image with one layer, and counts what it sends.
type testRegistry struct {
	layer            []byte
	digest           ztoc.Digest
	private          bool
	bytes, manifests atomic.Int64
}

func newTestRegistry(size int, private bool) *testRegistry {
	g := &testRegistry{layer: make([]byte, size), private: private}
	_, _ = rand.NewChaCha8([32]byte{}).Read(g.layer)
	g.digest = ztoc.DigestOf(g.layer)
	return g
}

func (g *testRegistry) manifest() origin.Manifest {
	body := fmt.Appendf(nil, `{"schemaVersion":2,"layers":[{"digest":%q,"size":%d}]}`, g.digest, len(g.layer))
	return origin.Manifest{MediaType: "application/vnd.oci.image.manifest.v1+json", Digest: ztoc.DigestOf(body), Body: body}
}

// A testRepository is a testRegistry as one client sees it.
type testRepository struct {
	origin.Repository
	*testRegistry
	refusal error
}

func (g *testRegistry) open(_ string, c origin.Credential) (origin.Repository, error) {
	r := testRepository{testRegistry: g}
	if g.private && c != alice.Credential {
		r.refusal = origin.ErrUnauthorized
	}
	return r, nil
}

func (r testRepository) Digest(context.Context, string) (ztoc.Digest, error) {
	return r.manifest().Digest, r.refusal
}

func (r testRepository) Manifest(context.Context, string) (origin.Manifest, error) {
	r.manifests.Add(1)
	return r.manifest(), r.refusal
}

func (r testRepository) BlobSize(context.Context, ztoc.Digest) (int64, error) {
	return int64(len(r.layer)), nil
}

func (r testRepository) Blob(_ context.Context, _ ztoc.Digest, want ztoc.Range) (io.ReadCloser, error) {
	if r.refusal != nil {
		return nil, r.refusal
	}
	r.bytes.Add(want.Len())
	return io.NopCloser(bytes.NewReader(r.layer[want.Start:want.End])), nil
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func newSource(t *testing.T, network *peer.Memory, name string, g *testRegistry) *Source {
	st, err := store.Open(t.TempDir(), store.Options{Quota: 1 << 30})
	check(t, err)
	source, host, discard := new(struct{ *Source }), network.Host(name), slog.New(slog.DiscardHandler)
	node := cluster.New(cluster.Options{
		Name: name, Client: peer.NewClient(host, peer.ClientOptions{}), Server: peer.NewServer(host, source, peer.ServerOptions{}),
		Log: telemetry.New(name, discard, discard), Timeout: time.Minute, Seed: func(string) bool { return true },
	})
	cache := blob.NewCache(st)
	access := authz.New(node, cache)
	source.Source = New(t.Context(), Options{
		Node: node, Cache: cache, Authz: access, Backoff: new(backoff.Table), Repository: g.open,
		Catalog: catalog.New(catalog.Options{Node: node, Cache: cache, Authz: access}),
		Allowed: func(string) error { return nil }, Serves: func() bool { return true }, Requests: 4,
	})
	check(t, node.Listen(name+":1"))
	t.Cleanup(func() {
		node.Close()
		source.Source.Close()
		_ = st.Close()
	})
	return source.Source
}

// pullLayer reads the layer as the mirror does, and passes on a verdict about it.
func pullLayer(t *testing.T, s *Source, from mirror.Request, g *testRegistry, valid bool) error {
	got := make([]byte, len(g.layer))
	b, err := s.Blob(t.Context(), from, g.digest, blob.Extent(got, 0))
	if err != nil {
		return err
	}
	defer b.Close()
	if err := b.ReadAt(t.Context(), got, 0); err != nil {
		return err
	}
	if !bytes.Equal(got, g.layer) {
		t.Error("wrong bytes")
	}
	b.Judge(valid)
	return nil
}

func TestPublicImageIsFetchedOnce(t *testing.T) {
	g := newTestRegistry(segmentSize+1000, false)
	s := newSource(t, peer.NewMemory(), "a", g)
	for _, ref := range []string{"latest", string(g.manifest().Digest)} {
		doc, err := s.Manifest(t.Context(), anonymous, ref)
		if err != nil || !bytes.Equal(doc.Body, g.manifest().Body) {
			t.Fatalf("%s: %s, %v", ref, doc.Body, err)
		}
		check(t, pullLayer(t, s, anonymous, g, true))
	}
	if g.manifests.Load() != 1 || g.bytes.Load() != int64(len(g.layer)) {
		t.Errorf("the registry sent %d manifests and %d bytes", g.manifests.Load(), g.bytes.Load())
	}
}

func TestPrivateManifestIsDownloadedOnce(t *testing.T) {
	g := newTestRegistry(1000, true)
	s, digest := newSource(t, peer.NewMemory(), "a", g), string(g.manifest().Digest)
	for _, ref := range []string{"latest", digest} {
		_, err := s.Manifest(t.Context(), alice, ref)
		check(t, err)
	}
	if n := g.manifests.Load(); n != 1 {
		t.Errorf("%d downloads", n)
	}
	other := alice
	other.Credential.Password = "wrong"
	if _, err := s.Manifest(t.Context(), other, digest); err == nil {
		t.Error("the manifest was served without the registry's consent")
	}
}

func TestCachedPrivateImageNeedsCredentials(t *testing.T) {
	g := newTestRegistry(1<<20, true)
	s := newSource(t, peer.NewMemory(), "a", g)
	doc, err := s.Manifest(t.Context(), alice, "latest")
	check(t, err)
	check(t, pullLayer(t, s, alice, g, true))
	if got := s.Secrets.Of(alice.Name() + "@" + string(doc.Digest))[alice.Registry]; got != "alice:secret" {
		t.Errorf("the snapshotter would get the credentials %q", got)
	}
	if _, err := s.Manifest(t.Context(), anonymous, string(doc.Digest)); !errors.Is(err, origin.ErrUnauthorized) {
		t.Errorf("the manifest, without credentials: %v", err)
	}
	if err := pullLayer(t, s, anonymous, g, true); !errors.Is(err, origin.ErrUnauthorized) {
		t.Errorf("the layer, without credentials: %v", err)
	}
}

func TestRejectedBlobIsFetchedAgain(t *testing.T) {
	g := newTestRegistry(1<<20, false)
	s := newSource(t, peer.NewMemory(), "a", g)
	check(t, pullLayer(t, s, anonymous, g, false))
	check(t, pullLayer(t, s, anonymous, g, true))
	if got := g.bytes.Load(); got != 2*int64(len(g.layer)) || !s.suspect.Has(g.digest) {
		t.Errorf("the registry sent %d bytes", got)
	}
}

func TestPeerFetchesLeasedRange(t *testing.T) {
	g, network := newTestRegistry(4<<20, false), peer.NewMemory()
	owner := newSource(t, network, "owner", g).Node.Self()
	p, err := newSource(t, network, "a", g).openPull(anonymous, ztoc.BlobRef{Digest: g.digest, Size: int64(len(g.layer))})
	check(t, err)
	defer p.release()
	half := ztoc.Range{End: 2 << 20}
	if _, err := p.openLeased(t.Context(), owner, half, false); !errors.Is(err, peer.ErrNotHere) {
		t.Errorf("a range that is not cached: %v", err)
	}
	body, err := p.openLeased(t.Context(), owner, half, true)
	check(t, err)
	defer body.Close()
	if got, err := io.ReadAll(body); !bytes.Equal(got, g.layer[:half.End]) || g.bytes.Load() != half.Len() {
		t.Errorf("read %d bytes, and the registry sent %d: %v", len(got), g.bytes.Load(), err)
	}
	if _, err := p.s.client.Stream(t.Context(), owner, g.digest, ztoc.Range{Start: half.End, End: 4 << 20}); err == nil {
		t.Error("a range outside the lease was served")
	}
}
