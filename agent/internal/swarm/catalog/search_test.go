package catalog

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"testing"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/nodetest"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// A world has the catalogs of three nodes, with a quorum of two. The first node searches.
type world struct {
	t        *testing.T
	registry *nodetest.Registry
	layer    origin.Descriptor
	hosts    []peer.Host
	nodes    []*nodetest.Node
	catalogs []*Catalog
}

const siteAccount = "user:password"

func (w *world) secret(account string) map[string]string {
	return map[string]string{w.registry.Host: account}
}

func newWorld(t *testing.T) *world {
	w := &world{t: t, registry: nodetest.NewRegistry(t, 100<<10)}
	w.layer = w.registry.Image.Layers[0]
	w.hosts = nodetest.Start(t, peer.NewMemory(), func(n *nodetest.Node) {
		w.nodes = append(w.nodes, n)
		w.catalogs = append(w.catalogs, New(Options{
			Node: n.Node, Cache: n.Cache, Authz: n.Authz, Quorum: 2, Repository: w.registry.Repository,
			Allowed: func(string) error { return nil },
			Secrets: func(context.Context, origin.Reference) []map[string]string {
				return []map[string]string{w.secret(siteAccount)}
			},
		}))
	}, "a", "b", "c")
	return w
}

// pulled gives a node the layer and a trusted index.
func (w *world) pulled(node int, public bool) {
	w.nodes[node].Hold(w.registry.Host, w.registry.Layer, public)
	nodetest.Check(w.t, layerindex.In(w.nodes[node].Cache.Store).Put(w.layer, layerindex.Trusted, w.registry.Index))
}

func (w *world) searchIndex(j Job) (*Search, []byte) {
	j.Hosts = w.hosts
	s := w.catalogs[0].Search(j)
	return s, s.Indexes(w.t.Context(), w.registry.Image, []origin.Descriptor{w.layer})[0]
}

func TestIndexNeedsAQuorumButALayerDoesNot(t *testing.T) {
	w := newWorld(t)
	w.pulled(1, true)
	s, index := w.searchIndex(Job{})
	if index != nil || !bytes.Equal(s.SmallLayer(t.Context(), w.layer.Digest), w.registry.Layer) {
		t.Errorf("with one holder: an index of %d bytes, or not the layer", len(index))
	}
	w.pulled(2, true)
	s, index = w.searchIndex(Job{})
	if !bytes.Equal(index, w.registry.Index) || !slices.Equal(s.Confirmed(), []ztoc.Digest{ztoc.DigestOf(index)}) {
		t.Errorf("with two holders: an index of %d bytes, confirmed %v", len(index), s.Confirmed())
	}
	if n := w.registry.Requests.Load(); n > 0 {
		t.Errorf("%d requests to the registry", n)
	}
}

func TestPrivateIndexNeedsAToken(t *testing.T) {
	w := newWorld(t)
	w.pulled(1, false)
	w.pulled(2, false)
	if s, index := w.searchIndex(Job{Resolvers: w.hosts}); s.Token() == nil || !bytes.Equal(index, w.registry.Index) {
		t.Errorf("a user whom the registry accepts got an index of %d bytes", len(index))
	}
	w.registry.Down.Store(true)
	if s, index := w.searchIndex(Job{}); index != nil || s.SmallLayer(t.Context(), w.layer.Digest) != nil {
		t.Error("a private index or layer was served without the registry's consent")
	}
}

func TestCredentialsAreProvedOutsideTheJob(t *testing.T) {
	w := newWorld(t)
	w.registry.Restrict(siteAccount, "other:password")
	w.catalogs[1].Add(w.registry.Image, "", ztoc.BlobRef{})
	for account, want := range map[string]bool{siteAccount: true, "other:password": true, "user:guess": false} {
		token := w.catalogs[0].Search(Job{Secret: w.secret(account)}).Authorize(t.Context(), w.registry.Image, w.hosts[1:2])
		if got := token != nil; got != want {
			t.Errorf("%s: got a token: %v, want %v", account, got, want)
		}
	}
}

func TestProfilesOfPeersAreMerged(t *testing.T) {
	w, key := newWorld(t), store.Key("start")
	for i, n := range w.nodes[1:] {
		p := lazyfs.Profile{Ranges: []lazyfs.ProfileRange{{Start: int64(i) << 20, End: int64(i)<<20 + 4096}}}
		nodetest.Check(t, n.Cache.Store.PutBytes(store.KindProfile, key, p.Encode()))
	}
	merged, err := lazyfs.DecodeProfile(w.catalogs[0].Search(Job{Hosts: w.hosts}).Profile(t.Context(), &image.Surveyed{Start: key}))
	if err != nil || merged.Bytes() != 2*4096 {
		t.Errorf("%+v, %v", merged, err)
	}
}

func TestOnlyAPublicImageIsAnnounced(t *testing.T) {
	w := newWorld(t)
	c, img := w.catalogs[0], w.registry.Image
	encoded, key := ztoc.BlobRef{Digest: ztoc.DigestOf([]byte("encoded")), Size: 7}, imageKey(img.Ref, "")
	w.pulled(0, false)
	c.Add(img, "", encoded)
	c.List(img)
	if got, ok := c.Search(Job{}).Image(t.Context(), img.Ref); !ok || got.Digest != img.Digest {
		t.Error("the node does not remember its own image")
	}
	for _, public := range []bool{false, true} {
		if public {
			c.Authz.MarkPublic(encoded.Digest)
		}
		keys := c.Keys(nil)
		_, err := c.handleImage(t.Context(), "b", key)
		if slices.Contains(keys, key) != public || (err == nil) != public {
			t.Errorf("public %v: keys %v, error %v", public, keys, err)
		}
		if !slices.Contains(keys, w.layer.Digest) || !slices.Contains(keys, indexKey(w.layer.Digest)) {
			t.Errorf("the layer or its index is not among %v", keys)
		}
	}
}

func TestLaterResolverReadsAnEarlierOnesDownload(t *testing.T) {
	w := newWorld(t)
	earlier := &download{blob: w.layer.Ref(), image: w.registry.Image, secret: w.secret(siteAccount), done: make(chan struct{})}
	earlier.cached = w.catalogs[1].keep(earlier, w.registry.Layer)
	close(earlier.done)
	w.catalogs[1].downloads.Store("pull", earlier)
	_, err := w.catalogs[1].handleAwaitBlob(t.Context(), "a", awaitBlobRequest{Pull: "pull", Blob: earlier.blob})
	if !errors.Is(err, peer.ErrDenied) {
		t.Errorf("without the credentials: %v", err)
	}

	later := &download{blob: earlier.blob, image: earlier.image, secret: w.secret(siteAccount)}
	pulls := []cluster.Pull{{Node: w.hosts[2], ID: "gone"}, {Node: w.hosts[1], ID: "pull"}}
	if got := w.catalogs[0].Search(Job{}).fromEarlier(t.Context(), later, pulls); !bytes.Equal(got, w.registry.Layer) {
		t.Errorf("with them: %d bytes", len(got))
	}
}

func TestOnlyAChangedCacheIsScannedAgain(t *testing.T) {
	w := newWorld(t)
	c := w.catalogs[0]
	c.Keys(nil)
	for _, isChanged := range []bool{false, true} {
		if isChanged { // as by a command of root's
			nodetest.Check(t, c.Cache.Store.PutBytes(store.KindProfile, store.Key("other"), make([]byte, 1<<16)))
		}
		before := c.announced.scanned
		c.announced.checked = before.Add(-rescanAfter)
		c.Keys(nil)
		if wasScanned := c.announced.scanned != before; wasScanned != isChanged {
			t.Errorf("changed: %v, scanned: %v", isChanged, wasScanned)
		}
	}
}
