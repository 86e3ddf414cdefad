package agent_test

import (
	"bytes"
	"fmt"
	"path/filepath"
	"sync"
	"testing"
	"unicode"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/tests/registry"
)

// join starts a member on a loopback port, with keys derived from a one-letter secret. With an upper-case
// letter, which stands for the same secret, it has no route to the registry.
func (w *world) join(name string, secret byte) *agent.Member {
	w.t.Helper()
	st, err := store.Open(filepath.Join(w.dir, name), store.Options{Quota: 1 << 30})
	if err != nil {
		w.t.Fatal(err)
	}
	w.t.Cleanup(func() { st.Close() })
	c, err := origin.New(origin.Options{})
	if err != nil {
		w.t.Fatal(err)
	}
	w.t.Cleanup(func() { c.Close() })
	id, err := peer.DeriveIdentity(bytes.Repeat(bytes.ToLower([]byte{secret}), 32), "job", name)
	if err != nil {
		w.t.Fatal(err)
	}
	o := agent.MemberOptions{
		Name: name, Listen: "127.0.0.1:0", Network: peer.NewTCP(id, peer.TCPOptions{}), Store: st,
		Repository: func(ref string, _ map[string]string) (origin.Repository, error) {
			r, err := origin.ParseReference(ref)
			if err != nil {
				return nil, err
			}
			return c.Repository(r)
		},
	}
	if unicode.IsUpper(rune(secret)) {
		o.Repository = withoutRoute(o.Repository)
	}
	m, err := agent.Join(o)
	if err != nil {
		w.t.Fatal(err)
	}
	w.t.Cleanup(m.Close)
	return m
}

// readTogether has one member for each secret open the image and verify its layers. It returns the copies that the
// registry sent.
func (w *world) readTogether(secrets string) float64 {
	var members []*agent.Member
	q := control.StageRequest{Job: "job", Image: w.image, Ready: control.Mounted}
	for i, secret := range []byte(secrets) {
		name := fmt.Sprint("n", i)
		m := w.join(name, secret)
		members, q.Hosts = append(members, m), append(q.Hosts, name+"="+m.Addr())
	}
	var wg sync.WaitGroup
	for i, m := range members {
		wg.Go(func() {
			img, err := m.Open(w.t.Context(), q, image.Options{})
			if err != nil {
				w.t.Errorf("n%d: %v", i, err)
				return
			}
			defer img.Close()
			if err := w.readLayers(img); err != nil {
				w.t.Errorf("n%d: %v", i, err)
			}
		})
	}
	wg.Wait()
	return float64(w.proxy.Bytes(registry.Match{Kind: registry.Blob})) / float64(w.size)
}

func TestMembersShareOnePull(t *testing.T) {
	if copies := newWorld(t, 6<<20, 1<<20).readTogether("aaaa"); copies < 1 || copies > 1.1 {
		t.Errorf("the registry sent %.2f copies", copies)
	}
}

// One of the three resolvers must have a route.
func TestMembersWithoutARouteToTheRegistry(t *testing.T) {
	for _, members := range []string{"aAA", "AaA", "AAa", "aaaaAA"} {
		t.Run(members, func(t *testing.T) {
			t.Parallel()
			if copies := newWorld(t, 6<<20, 1<<20).readTogether(members); copies < 1 || copies > 1.1 {
				t.Errorf("the registry sent %.2f copies", copies)
			}
		})
	}
}

func TestMembersWithOtherSecretsPullAlone(t *testing.T) {
	if copies := newWorld(t, 2<<20).readTogether("ab"); copies < 2 {
		t.Errorf("the registry sent %.2f copies", copies)
	}
}
