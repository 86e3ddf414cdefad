package swarm

import (
	"context"
	"fmt"
	"testing"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/authz"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// BenchmarkProlog is one node's work in a job of 10,000, from the request to a session that is ready to download. The
// node gets the spec of an unindexed 4 GiB image from a relay, and has no gossip.
func BenchmarkProlog(b *testing.B) {
	must := func(err error) {
		if err != nil {
			b.Fatal(err)
		}
	}
	network := peer.NewMemory()
	sw := newSwarm(b, network, "n0020", nil)
	q := control.StageRequest{Job: "1", Image: "registry.example/image:1", Here: true}
	spec := &planner.JobSpec{Planner: planner.Version, Job: resolve.Request{Job: q.Job, Image: q.Image}.ID(), Image: q.Image, Manifest: ztoc.DigestOf(nil)}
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
	must(authz.Sign(signer, spec, false))
	encoded, err := spec.Encode()
	must(err)
	relay := peer.NewServer(network.Host("n0000"), peer.NotHere{}, peer.ServerOptions{})
	defer relay.Close()
	peer.Handle(relay, peer.Spec, func(context.Context, string, []byte) ([]byte, error) { return encoded, nil })
	addr, err := relay.Listen("relay:2")
	must(err)
	q.Hosts[0] += "=" + addr
	for b.Loop() {
		r, err := sw.RequestOf(b.Context(), control.Caller{}, q)
		must(err)
		j := sw.newJob(r.ID(), r)
		must(j.resolution.Run(b.Context(), r, j.use))
		j.cancel(errUnstaged)
		close(j.finished)
		j.release()
	}
}
