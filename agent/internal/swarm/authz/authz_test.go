package authz

import (
	"strconv"
	"testing"

	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/wiretest"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// Each step writes a blob from some registry, and checks whose consent counts afterwards.
func TestProvenance(t *testing.T) {
	st, err := store.Open(t.TempDir(), store.Options{Quota: 1 << 20})
	if err != nil {
		t.Fatal(err)
	}
	defer st.Close()
	d := ztoc.BlobRef{Digest: ztoc.DigestOf([]byte("a layer")), Size: 7}
	g := newProvenance(blob.NewCache(st))
	alone := func(r string) func() { return func() { g.write(d, r, true) } }
	beside := func(r string) func() { return func() { g.write(d, r, false) } }
	for i, step := range []struct {
		do         func()
		good, evil bool
	}{
		{func() {}, false, false},
		{alone("evil"), false, true},
		{beside("good"), false, false}, // evil's bytes are among them
		{beside("evil"), false, false},
		{func() { g.verified(d) }, false, false},
		{func() { g.add(d, "good") }, true, false},
		{beside("good"), true, false},
		{alone("evil"), true, true}, // evicted, and begun anew
		{beside("good"), true, false},
		{alone("good"), true, false},
		{func() { g.verified(d) }, true, false},
	} {
		step.do()
		g.save()
		for _, g := range []*provenance{g, newProvenance(blob.NewCache(st))} { // and after a restart
			if good, evil := g.has(d, "good"), g.has(d, "evil"); good != step.good || evil != step.evil {
				t.Errorf("step %d: good %v, evil %v: %v", i, good, evil, g.of(d))
			}
		}
	}
}

// What is held against the origin's bytes is here, however little of a large blob that is.
func TestRandomSample(t *testing.T) {
	st, err := store.Open(t.TempDir(), store.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer st.Close()
	h, err := blob.NewCache(st).Open(ztoc.BlobRef{Digest: ztoc.DigestOf(nil), Size: 1<<30 + 100})
	if err != nil {
		t.Fatal(err)
	}
	defer h.Close()
	if r := randomSample(h); r.Empty() || h.Have(r) {
		t.Errorf("nothing is here, and %v is", r)
	}
	for _, off := range []int64{0, 500 << 20} {
		if err := h.WriteAt(make([]byte, store.BlockSize), off); err != nil {
			t.Fatal(err)
		}
		for range 100 {
			if r := randomSample(h); r.Len() != sampleSize || !h.Have(r) {
				t.Fatalf("%v is not here", r)
			}
		}
	}
}

func TestWire(t *testing.T) {
	d := ztoc.DigestOf(nil)
	wiretest.Golden(t, "authz-keys", []string{
		provenanceKey(ztoc.BlobRef{Digest: d, Size: 7}), publicKey(d), verdictKey("image", anybody), verdictKey("image", "uid 7"),
	})
}

// Tokens come from peers. A valid one names exactly the nodes of its job; no other input is accepted or panics.
func FuzzToken(f *testing.F) {
	client := peer.NewClient(peer.NewMemory().Host("signer"), peer.ClientOptions{})
	defer client.Close()
	z := New(&cluster.Node{Options: cluster.Options{Client: client}}, nil)
	spec := &planner.JobSpec{Image: "registry.example/a:1"}
	for n := range 9 {
		spec.Hosts = append(spec.Hosts, planner.Host{Name: strconv.Itoa(n)})
		if err := Sign(client, spec, false); err != nil {
			f.Fatal(err)
		}
		for i, h := range spec.Hosts {
			signed, path := split(TokenFor(spec, i))
			if token, err := z.parse(signed); err != nil || token.signer != "signer" || !token.includes(h.Name, path) {
				f.Errorf("node %d of %d is not included: %v", i, n+1, err)
			}
		}
		f.Add(TokenFor(spec, n))
	}
	f.Fuzz(func(t *testing.T, presented []byte) {
		signed, path := split(presented)
		if token, err := z.parse(signed); err == nil && token.includes("outsider", path) {
			t.Error("the token includes a node outside the job")
		}
	})
}
