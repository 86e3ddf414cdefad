package agent

import (
	"context"
	"fmt"
	"slices"
	"testing"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// Node is the agent's view of the cluster.
func (a *Agent) Node() *cluster.Node { return a.node }

// Plan returns the plan of a resolved job.
func (a *Agent) Plan(id string) *resolve.Plan { return a.job(id).resolution.Plan() }

// Finds reports whether the holder directory lists another agent for all of its keys.
func (a *Agent) Finds(ctx context.Context, holder *Agent) bool {
	keys, _ := holder.holdings()
	found := a.node.Holders(ctx, keys...)
	return !slices.ContainsFunc(keys, func(key ztoc.Digest) bool { return !slices.Contains(found[key], holder.node.Self()) })
}

// BenchmarkProlog is one node's work in a job of 10,000, from the request to a session that is ready to download. The
// node gets the spec of an unindexed 4 GiB image from a relay, and has no gossip.
func BenchmarkProlog(b *testing.B) {
	must := func(err error) {
		if err != nil {
			b.Fatal(err)
		}
	}
	st, err := store.Open(b.TempDir(), store.Options{})
	must(err)
	defer st.Close()
	network := peer.NewMemory()
	a, err := New(Options{
		Name: "n0020", Store: st, Network: network.Host("n0020"), Port: 1,
		Repository: func(string, map[string]string) (origin.Repository, error) { return nil, origin.ErrUnreachable },
	})
	must(err)
	defer a.close()
	must(a.node.Listen("n0020:1"))
	q := control.StageRequest{Job: "1", Image: "registry.example/image:1", Here: true}
	spec := &planner.JobSpec{Planner: planner.Version, Job: OrderID(q.Job, q.Image), Image: q.Image, Manifest: ztoc.DigestOf(nil)}
	spec.Blobs = []planner.Blob{
		{BlobRef: ztoc.BlobRef{Digest: spec.Manifest, Size: 1}, Kind: planner.Meta},
		{BlobRef: ztoc.BlobRef{Digest: ztoc.DigestOf([]byte("layer")), Size: 4 << 30}},
	}
	for i := range 10_000 {
		name := fmt.Sprintf("n%04d", i)
		q.Hosts, spec.Hosts = append(q.Hosts, name), append(spec.Hosts, planner.Host{Name: name, Addr: name + ":1", Seed: true})
	}
	signer := peer.NewClient(network.Host(planner.Resolver(spec.Job, q.Hosts)[0]), peer.ClientOptions{})
	defer signer.Close()
	must(Vouch(signer, spec))
	encoded, err := spec.Encode()
	must(err)
	relay := peer.NewServer(network.Host("n0000"), peer.NotHere{}, peer.ServerOptions{})
	defer relay.Close()
	peer.Handle(relay, peer.Spec, func(context.Context, string, []byte) ([]byte, error) { return encoded, nil })
	addr, err := relay.Listen("relay:2")
	must(err)
	q.Hosts[0] += "=" + addr
	for b.Loop() {
		r, err := a.requestOf(b.Context(), control.Caller{}, q)
		must(err)
		j := a.newJob(r.ID(), r)
		must(j.resolution.Run(b.Context(), r, j.use))
		j.cancel(errUnstaged)
		close(j.finished)
		j.release()
	}
}
