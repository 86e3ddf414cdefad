// Package nodetest gives the tests of the agent's packages a few nodes on an in-memory network, and a registry. There
// is no daemon, gossip or mount.
package nodetest

import (
	"context"
	"log/slog"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/internal/swarm/authz"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/telemetry"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// A Node has what every package of the agent builds on.
type Node struct {
	*cluster.Node
	Cache *blob.Cache
	Authz *authz.Authorizer
	// Source answers peers' reads. By default it serves the cache to those who are authorized.
	Source peer.Source

	t testing.TB
}

// Start starts nodes on a network. setup registers the RPCs of the package under test, before a node listens.
func Start(t testing.TB, network *peer.Memory, setup func(*Node), names ...string) (hosts []peer.Host) {
	t.Helper()
	for _, name := range names {
		st, err := store.Open(t.TempDir(), store.Options{Quota: 1 << 30})
		Check(t, err)
		n, quiet := &Node{Cache: blob.NewCache(st), t: t}, slog.New(slog.DiscardHandler)
		n.Source = cacheSource{n}
		n.Node = cluster.New(cluster.Options{
			Name: name, Log: telemetry.New(name, quiet, quiet), Timeout: time.Minute,
			Client: peer.NewClient(network.Host(name), peer.ClientOptions{}),
			Server: peer.NewServer(network.Host(name), currentSource{n}, peer.ServerOptions{}),
			Seed:   func(string) bool { return true }, Scheduler: func(string) bool { return false },
		})
		n.Authz = authz.New(n.Node, n.Cache)
		t.Cleanup(func() {
			n.Close()
			_ = st.Close()
		})
		setup(n)
		Check(t, n.Listen(name+":1"))
		hosts = append(hosts, n.Self())
	}
	return hosts
}

// Check ends the test at an error.
func Check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// Hold caches a blob as if it had been pulled from a registry, anonymously or not.
func (n *Node) Hold(registry string, content []byte, public bool) {
	n.t.Helper()
	h, err := n.Cache.Open(ztoc.BlobRef{Digest: ztoc.DigestOf(content), Size: int64(len(content))})
	Check(n.t, err)
	defer h.Close()
	lease := n.Authz.Begin(h, registry)
	defer lease.End()
	Check(n.t, h.WriteAt(content, 0))
	lease.Verified()
	if public {
		lease.Publish()
	}
}

type currentSource struct{ n *Node }

func (s currentSource) Open(ctx context.Context, from peer.Asker, d ztoc.Digest) (peer.Blob, error) {
	return s.n.Source.Open(ctx, from, d)
}

type cacheSource struct{ n *Node }

func (s cacheSource) Open(ctx context.Context, from peer.Asker, d ztoc.Digest) (peer.Blob, error) {
	ref, ok := s.n.Cache.Find(d)
	if !ok {
		return nil, peer.ErrNotHere
	}
	if err := s.n.Authz.MayServe(ctx, from, nil, ref); err != nil {
		return nil, err
	}
	h, err := s.n.Cache.Open(ref)
	return cachedBlob{h}, err
}

type cachedBlob struct{ *blob.Handle }

func (cachedBlob) Promised(ztoc.Range) bool { return false }

func (cachedBlob) Bring(ztoc.Range) {}
