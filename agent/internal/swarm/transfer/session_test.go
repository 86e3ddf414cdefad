package transfer

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/internal/swarm/authz"
	"github.com/muster-hpc/muster/agent/internal/swarm/backoff"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/internal/swarm/budget"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/progress"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/internal/swarm/telemetry"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// A testRegistry serves one layer, and counts the bytes.
type testRegistry struct {
	origin.Repository
	layer []byte
	sent  atomic.Int64
	err   error
}

func (g *testRegistry) Blob(_ context.Context, _ ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
	if g.err != nil {
		return nil, g.err
	}
	g.sent.Add(r.Len())
	return io.NopCloser(bytes.NewReader(g.layer[r.Start:r.End])), nil
}

// Blobs of a testJob.
const metadataBlob, layerBlob = 0, 1

// A testJob is a plan whose nodes have a Service each, on a network in memory.
type testJob struct {
	t        *testing.T
	network  *peer.Memory
	registry *testRegistry
	metadata []byte
	spec     *planner.JobSpec
	ownFiles bool
}

func newTestJob(t *testing.T, nodes int) *testJob {
	return newTestJobOf(t, nodes, randomContent())
}

func randomContent() []byte {
	content := make([]byte, 6<<20)
	_, _ = rand.NewChaCha8([32]byte{}).Read(content)
	return content
}

func newTestJobOf(t *testing.T, nodes int, layer []byte) *testJob {
	j := &testJob{t: t, network: peer.NewMemory(), registry: &testRegistry{layer: layer}, metadata: []byte("image")}
	ref := func(b []byte) ztoc.BlobRef { return ztoc.BlobRef{Digest: ztoc.DigestOf(b), Size: int64(len(b))} }
	j.spec = &planner.JobSpec{
		Planner: planner.Version, Job: "job", Manifest: ztoc.DigestOf(nil), Image: "registry.test/a@" + string(ztoc.DigestOf(nil)),
		Blobs: []planner.Blob{
			{BlobRef: ref(j.metadata), Kind: planner.Meta},
			{BlobRef: ref(j.registry.layer), Kind: planner.Layer, First: []ztoc.Range{{Start: 1 << 20, End: 2 << 20}}},
		},
	}
	for i := range nodes {
		name := fmt.Sprint("n", i)
		j.spec.Hosts = append(j.spec.Hosts, planner.Host{Name: name, Addr: name + ":1", Seed: true})
	}
	return j
}

func (j *testJob) check(err error) {
	j.t.Helper()
	if err != nil {
		j.t.Fatal(err)
	}
}

func (j *testJob) request() resolve.Request {
	q := resolve.RequestOf(j.spec)
	q.OwnFiles = j.ownFiles
	return q
}

// join starts node i and its session.
func (j *testJob) join(i int) *Session {
	t, host, discard := j.t, j.spec.Hosts[i], slog.New(slog.DiscardHandler)
	st, err := store.Open(t.TempDir(), store.Options{Quota: 1 << 30})
	j.check(err)
	source, network := new(struct{ *Service }), j.network.Host(host.Name)
	node := cluster.New(cluster.Options{
		Name: host.Name, Client: peer.NewClient(network, peer.ClientOptions{}), Server: peer.NewServer(network, source, peer.ServerOptions{}),
		Log: telemetry.New(host.Name, discard, discard), Timeout: 3 * time.Second,
		Seed: func(name string) bool {
			return slices.ContainsFunc(j.spec.Hosts, func(h planner.Host) bool { return h.Name == name && h.Seed })
		},
	})
	cache, never := blob.NewCache(st), func() bool { return false }
	source.Service = New(Options{
		Node: node, Cache: cache, Authz: authz.New(node, cache), Backoff: new(backoff.Table), Budget: budget.New(1, 1e9),
		Repository: func(string, map[string]string) (origin.Repository, error) { return j.registry, nil },
		Serves:     func(string) bool { return true }, Busy: never, Requests: 8, RetryFor: 5 * time.Second, PlanWait: time.Second,
	})
	j.check(node.Listen(host.Addr))
	encoded, err := j.spec.Encode()
	j.check(err)
	plan, err := resolve.New(t.Context(), resolve.Options{Node: node}).NewPlan(j.spec.Job, encoded)
	j.check(err)
	s, err := source.NewSession(t.Context(), Job{
		Plan: plan, Progress: progress.New(host.Name, cache, new(cluster.Measurements).Paused), Accepted: true, Background: never, Yields: never,
		Request:    j.request,
		Regenerate: func(context.Context, resolve.Request, ztoc.Digest) ([]byte, error) { return j.metadata, nil },
	}, nil)
	j.check(err)
	s.Register(nil)
	t.Cleanup(func() {
		node.Close()
		s.Close()
		_ = st.Close()
	})
	return s
}

func (j *testJob) joinAll() (sessions []*Session) {
	for i := range j.spec.Hosts {
		sessions = append(sessions, j.join(i))
	}
	return sessions
}

// each runs f on all sessions at once.
func (j *testJob) each(sessions []*Session, f func(*Session) error) {
	j.t.Helper()
	j.check(errors.Join(cluster.FanOut(sessions, len(sessions), f)...))
}

// download fills and verifies the sessions.
func (j *testJob) download(sessions ...*Session) {
	j.t.Helper()
	j.each(sessions, func(s *Session) error { return s.Download(j.t.Context()) })
	j.verify(sessions...)
}

func (j *testJob) verify(sessions ...*Session) {
	j.t.Helper()
	j.each(sessions, func(s *Session) error { return s.Verify(j.t.Context(), layerBlob) })
	for _, s := range sessions {
		if got, err := s.Blobs[layerBlob].Bytes(s.Blobs[layerBlob].Whole()); !bytes.Equal(got, j.registry.layer) {
			j.t.Errorf("%s has a wrong layer: %v", s.node.Name, err)
		}
	}
}

func (j *testJob) wantSent(want int) {
	j.t.Helper()
	if got := j.registry.sent.Load(); got != int64(want) {
		j.t.Errorf("the registry sent %d bytes, want %d", got, want)
	}
}

func TestNodesShareOnePull(t *testing.T) {
	j := newTestJob(t, 4)
	j.download(j.joinAll()...)
	j.wantSent(len(j.registry.layer))
}

func TestBackupSeedReplacesAbsentNode(t *testing.T) {
	j := newTestJob(t, 3)
	sessions := []*Session{j.join(0), j.join(1)}
	j.download(sessions...)
	j.wantSent(len(j.registry.layer))
	for _, s := range sessions {
		if !s.excluded(2) || s.excluded(0) || s.excluded(1) {
			t.Errorf("%s excluded %v", s.node.Name, s.Progress.State().Late)
		}
	}
}

func TestLateSeedTakesItsShareFromPeers(t *testing.T) {
	j := newTestJob(t, 2)
	j.download(j.join(0))
	j.download(j.join(1))
	j.wantSent(len(j.registry.layer))
}

func TestMissOnAllNodesIsFetchedOnce(t *testing.T) {
	j := newTestJob(t, 6)
	miss := ztoc.Range{Start: 3 << 20, End: 3<<20 + 2*ztoc.PieceSize}
	j.each(j.joinAll(), func(s *Session) error {
		var got []byte
		err := s.Read(t.Context(), layerBlob, miss, false, func(p []byte) error { got = append(got, p...); return nil })
		if !bytes.Equal(got, j.registry.layer[miss.Start:miss.End]) {
			t.Errorf("%s read wrong bytes", s.node.Name)
		}
		return err
	})
	j.wantSent(int(miss.Len()))
}

// corrupt replaces a cached range with zeros.
func (j *testJob) corrupt(h *blob.Handle, r ztoc.Range) {
	h.Drop(r)
	j.check(h.WriteAt(make([]byte, r.Len()), r.Start))
}

func TestCorruptPieceIsRepairedFromPeers(t *testing.T) {
	j := newTestJob(t, 3)
	sessions := j.joinAll()
	j.each(sessions, func(s *Session) error { return s.Download(t.Context()) })
	piece := ztoc.Range{Start: 4 << 20, End: 4<<20 + ztoc.PieceSize}
	for i, s := range sessions {
		if i != s.Plan.Root(s.Plan.TreeAt(layerBlob, piece.Start)) {
			j.corrupt(s.Blobs[layerBlob], piece)
		}
	}
	j.verify(sessions...)
	j.wantSent(len(j.registry.layer))
}

func TestCorruptMetadataIsFetchedAgain(t *testing.T) {
	j := newTestJob(t, 2)
	sessions := j.joinAll()
	j.download(sessions...)
	s := sessions[1-sessions[0].Plan.Root(sessions[0].Plan.TreeAt(metadataBlob, 0))]
	j.corrupt(s.Blobs[metadataBlob], s.Blobs[metadataBlob].Whole())
	if got, err := s.Metadata(t.Context(), metadataBlob); err != nil || !bytes.Equal(got, j.metadata) {
		t.Errorf("%q, %v", got, err)
	}
}

func TestNodeThatStopsSeedingLeavesItsShareToOthers(t *testing.T) {
	j := newTestJob(t, 4)
	sessions := j.joinAll()
	slow := sessions[0]
	for child := 1; child < len(sessions); child++ {
		if await.Closed(slow.StoppedSeeding()) && child < 3 {
			t.Fatalf("it stopped after %d reports", child-1)
		}
		slow.seeding.reportedSlow(child)
	}
	j.download(sessions...)
	if got := slow.Progress.FromRegistry.Load(); got > 0 || !await.Closed(slow.StoppedSeeding()) {
		t.Errorf("it fetched %d bytes from the registry", got)
	}
}

func TestRefusalEndsTheDownload(t *testing.T) {
	j := newTestJob(t, 1)
	j.registry.err = origin.ErrUnauthorized
	if err := j.join(0).Download(t.Context()); !errors.Is(err, origin.ErrUnauthorized) {
		t.Errorf("got %v", err)
	}
}

func TestCommandDoesNotWaitForAResolverThatHasLeft(t *testing.T) {
	j := newTestJob(t, 3)
	j.ownFiles, j.metadata = true, nil
	for _, err := range cluster.FanOut([]*Session{j.join(0), j.join(1)}, 2, func(s *Session) error {
		defer s.Abandon()
		return s.Download(t.Context())
	}) {
		if !errors.Is(err, errResolverLeft) {
			t.Errorf("got %v", err)
		}
	}
}

func TestCommandDoesNotWaitForMetadataOfAnotherNodesFile(t *testing.T) {
	j := newTestJob(t, 2)
	j.spec.Image, j.ownFiles, j.metadata = "/tmp/a.sif", true, nil
	s := j.join(0)
	h := s.Blobs[metadataBlob]
	if err := s.chain.Ensure(t.Context(), h.Ref, h.Whole(), ztoc.Prefetch); !errors.Is(err, errMetadataLost) || s.IsFileError(err) {
		t.Errorf("want an error that ends the whole job, got %v", err)
	}
}

func TestRestoreAfterEviction(t *testing.T) {
	j := newTestJob(t, 1)
	s, generated := j.join(0), resolve.Generated{ztoc.DigestOf(j.metadata): j.metadata}
	h := s.Blobs[metadataBlob]
	for range 2 {
		h.Drop(h.Whole())
		j.check(s.Restore(generated))
		if got, err := h.Bytes(h.Whole()); !bytes.Equal(got, j.metadata) {
			t.Fatalf("the metadata is %q: %v", got, err)
		}
	}
}
