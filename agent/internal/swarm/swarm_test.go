package swarm

import (
	"bytes"
	"context"
	"errors"
	"io"
	"log/slog"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/indexer"
	"github.com/muster-hpc/muster/agent/internal/swarm/nodetest"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

type peerBlobs struct{ swarm *Swarm }

func (b *peerBlobs) Open(ctx context.Context, from peer.Asker, d ztoc.Digest) (peer.Blob, error) {
	return b.swarm.Transfers.Open(ctx, from, d)
}

// newSwarm makes a node that runs until the test ends. registry may be nil.
func newSwarm(t testing.TB, network *peer.Memory, name string, registry *nodetest.Registry) *Swarm {
	st, err := store.Open(t.TempDir(), store.Options{Quota: 8 << 30})
	nodetest.Check(t, err)
	log, all := slog.New(slog.DiscardHandler), func(string) bool { return true }
	o := Options{
		Name: name, Store: st, Network: network.Host(name), Listen: []string{name + ":2"}, Port: 1, Log: log, Audit: log,
		Repository: func(string, map[string]string) (origin.Repository, error) { return nil, origin.ErrUnreachable },
		Images:     func(string) error { return nil }, Group: func(string) string { return "" }, ExitCode: func(error) int { return 1 },
		Seed: all, Scheduler: all, Trust: indexer.TrustTwo, Requests: 4, BusyCPU: 1, BusyBandwidth: 1e9,
		Patience: time.Minute, Introduce: 500 * time.Millisecond, Absent: time.Minute, Ask: 10 * time.Second,
	}
	if registry != nil {
		o.Repository = registry.Repository
	}
	blobs := new(peerBlobs)
	blobs.swarm = New(o, blobs)
	t.Cleanup(func() {
		blobs.swarm.Stop()
		blobs.swarm.Close()
		st.Close()
	})
	return blobs.swarm
}

// A recorder is an Owner that notes what its consumers are told.
type recorder struct {
	noOwner
	refuse  error         // the result of Deliver
	blocked chan struct{} // if set, Deliver sends on it and waits for the job to end

	neverCompletes bool // Prepare waits for the job to end

	mu    sync.Mutex
	calls []string
}

func (r *recorder) note(call string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.calls = append(r.calls, call)
}

func (r *recorder) expect(t *testing.T, want ...string) {
	t.Helper()
	r.mu.Lock()
	defer r.mu.Unlock()
	if !slices.Equal(r.calls, want) {
		t.Errorf("the consumer got %v, want %v", r.calls, want)
	}
}

func (r *recorder) Attach(j *Job) Consumer { return recorded{noConsumer{j}, r} }

type recorded struct {
	noConsumer
	*recorder
}

func (r recorded) Deliver(ctx context.Context, _ origin.Image) error {
	r.note("deliver")
	if r.blocked != nil {
		r.blocked <- struct{}{}
		<-ctx.Done()
		return context.Cause(ctx)
	}
	return r.refuse
}

func (r recorded) Prepare(ctx context.Context) {
	if r.neverCompletes {
		<-ctx.Done()
	}
}

func (r recorded) Complete(context.Context) { r.note("complete") }

func (r recorded) Release(bool) (bool, error) {
	r.note("release")
	return false, nil
}

// A site is two nodes and a request for both.
type site struct {
	registry *nodetest.Registry
	nodes    [2]*Swarm
	owners   [2]recorder
	request  control.StageRequest
}

func newSite(t *testing.T) *site {
	s, network := &site{registry: nodetest.NewRegistry(t, 100_000)}, peer.NewMemory()
	s.request = control.StageRequest{Job: "job", Image: s.registry.Ref, Ready: control.Complete, UID: -1}
	for i, name := range []string{"a", "b"} {
		s.nodes[i] = newSwarm(t, network, name, s.registry)
		s.nodes[i].Owner = &s.owners[i]
		nodetest.Check(t, s.nodes[i].Listen())
		s.request.Hosts = append(s.request.Hosts, name+"="+name+":2")
	}
	return s
}

var user = control.Caller{UID: 47110}

func (s *site) stage(t *testing.T, c control.Caller) (report *control.Report) {
	nodetest.Check(t, s.nodes[0].Stage(t.Context(), c, s.request, func(e control.StageEvent) error {
		report = e.Report
		return nil
	}))
	return report
}

func (s *site) expectJobs(t *testing.T, want int) {
	t.Helper()
	for _, n := range s.nodes {
		if got := len(n.Jobs()); got != want {
			t.Errorf("node %s has %d jobs, want %d", n.Node.Name, got, want)
		}
	}
}

func TestLifeOfAJob(t *testing.T) {
	s := newSite(t)
	for range 2 { // the second request joins the first
		if r := s.stage(t, user); r.Failed > 0 {
			t.Fatalf("%+v", r.Hosts)
		}
	}
	s.expectJobs(t, 1)
	j, layer := s.nodes[1].Jobs()[0], s.registry.Image.Layers[0].Ref()
	body, err := Blobs{j}.Blob(t.Context(), layer.Digest, ztoc.Range{End: layer.Size})
	nodetest.Check(t, err)
	if got, err := io.ReadAll(body); !bytes.Equal(got, s.registry.Layer) {
		t.Errorf("the layer differs: %v", err)
	}
	if status := j.Status(); status.Digest != s.registry.Image.Digest || status.State.Ready != control.Complete {
		t.Errorf("%+v", status)
	}
	stranger := control.Caller{UID: user.UID + 1}
	if err := j.Read(t.Context(), stranger, control.ReadRequest{Blob: layer}, nil); !errors.Is(err, control.ErrRefused) {
		t.Errorf("another user reads: %v", err)
	}
	if _, err := s.nodes[1].Unstage(t.Context(), stranger, control.UnstageRequest{Job: "job"}); err == nil {
		t.Error("another user ends the job")
	}
	_, err = s.nodes[1].Unstage(t.Context(), user, control.UnstageRequest{Job: "job"})
	nodetest.Check(t, err)
	s.expectJobs(t, 0)
	for i := range s.owners {
		s.owners[i].expect(t, "deliver", "complete", "release")
	}
}

func TestConsumerFailsOnlyItsNode(t *testing.T) {
	s := newSite(t)
	s.owners[1].refuse = errors.New("no FUSE")
	if r := s.stage(t, user); r.Failed != 1 || r.Hosts[1].Error != "no FUSE" {
		t.Errorf("%+v", r.Hosts)
	}
}

func TestAnnouncedJobIsNotDelivered(t *testing.T) {
	s := newSite(t)
	s.request.Announce = true
	s.stage(t, control.Caller{})
	s.expectJobs(t, 1)
	for _, n := range s.nodes { // a node that still downloads would start the job again on one that has withdrawn it
		j := n.Jobs()[0]
		_, err := j.Until(t.Context(), func(state control.HostState) bool {
			_, indexed := state.At(control.PointIndexed)
			return indexed
		})
		nodetest.Check(t, err)
		layer := j.Session.Blobs[j.Plan().Layers[0]]
		nodetest.Check(t, layer.Wait(t.Context(), layer.Whole()))
	}
	_, err := s.nodes[0].Unstage(t.Context(), control.Caller{}, control.UnstageRequest{Job: "job", Announced: true})
	nodetest.Check(t, err)
	s.expectJobs(t, 0)
	s.owners[1].expect(t)
}

func TestNodeDoesNotPrefetchFromAnExcludedRegistry(t *testing.T) {
	s := newSite(t)
	s.nodes[1].o.Images = func(string) error { return errors.New("not among agent.registries") }
	s.request.Announce, s.request.Hosts = true, s.request.Hosts[1:]
	s.stage(t, control.Caller{})
	s.expectJobs(t, 0)
}

func TestLeaseEndsWithItsCall(t *testing.T) {
	s := newSite(t)
	s.request.Hosts = nil
	n, layer, done := s.nodes[0], s.registry.Image.Layers[0].Ref(), errors.New("done")
	err := n.Lease(t.Context(), user, s.request, func(e control.LeaseEvent) error {
		if e.Image == nil {
			return nil
		}
		for q, want := range map[control.ReadRequest]ztoc.Digest{
			{Blob: layer, Range: ztoc.Range{End: layer.Size}}: layer.Digest,
			{Blob: layer, Index: true}:                        e.Image.Indexes[layer.Digest].Digest,
		} {
			var got []byte
			err := n.Job(e.Job).Read(t.Context(), user, q, func(p []byte) error {
				got = append(got, p...)
				return nil
			})
			if err != nil || ztoc.DigestOf(got) != want {
				t.Errorf("%+v: %d bytes that differ: %v", q, len(got), err)
			}
		}
		return done
	})
	if !errors.Is(err, done) {
		t.Error(err)
	}
	s.expectJobs(t, 0)
}

func TestImageIsListedBeforeAShortJobCanEnd(t *testing.T) {
	s := newSite(t)
	s.request.Hosts, s.request.NoMount, s.request.Ready = nil, true, control.Mounted
	s.owners[0].neverCompletes = true
	if r := s.stage(t, user); r.Failed > 0 {
		t.Fatalf("%+v", r.Hosts)
	}
	if listed, err := s.nodes[0].o.Store.Images(); len(listed) != 1 {
		t.Errorf("the cache lists %v: %v", listed, err)
	}
}

func TestRestoredJobNeedsNoRegistry(t *testing.T) {
	s := newSite(t)
	s.stage(t, control.Caller{})
	n := s.nodes[0]
	old := n.Jobs()[0]
	checkpoint := old.Checkpoint()
	nodetest.Check(t, n.End(old))
	s.registry.Down.Store(true)
	n.Restore(old.ID, old.Request(), checkpoint, func(*Job) {})
	if state, err := n.Job(old.ID).Until(t.Context(), control.HostState.Done); err != nil || state.Ready != control.Complete {
		t.Errorf("%+v: %v", state, err)
	}
}

func TestSavedMetadataOutlivesTheCache(t *testing.T) {
	listing := []byte("a directory's listing")
	h, err := newSite(t).nodes[0].Cache.Open(ztoc.BlobRef{Digest: ztoc.DigestOf(listing), Size: int64(len(listing))})
	nodetest.Check(t, err)
	defer h.Close()
	var saved savedMetadata
	if _, err := saved.read(h); err == nil {
		t.Error("a blob was read before it arrived")
	}
	nodetest.Check(t, h.WriteAt(listing, 0))
	for range 2 {
		if got, err := saved.read(h); !bytes.Equal(got, listing) {
			t.Errorf("%q: %v", got, err)
		}
		h.Drop(h.Whole())
	}
}

func TestSeedWorksWhileItHasLeases(t *testing.T) {
	l := newSeedLeases()
	l.begin()
	for _, step := range []struct {
		node            string
		lease           seedLease
		awaited, needed bool
	}{
		{"a", seedLease{Waiting: true}, true, true},
		{"b", seedLease{}, true, true},
		{"a", seedLease{Release: true}, false, true},
		{"b", seedLease{Release: true}, false, false},
		{"c", seedLease{Release: true, Complete: true}, false, true}, // it finishes its copy
	} {
		l.update(step.node, step.lease)
		if awaited, needed := l.awaited(), l.needed(false, false); awaited != step.awaited || needed != step.needed {
			t.Errorf("after %+v: awaited %v, needed %v", step, awaited, needed)
		}
	}
}

func TestUnstageEndsAWaitingStage(t *testing.T) {
	s, blocked := newSite(t), make(chan struct{}, 4)
	s.owners[0].blocked, s.owners[1].blocked = blocked, blocked
	reported := make(chan *control.Report)
	go func() {
		defer close(reported)
		reported <- s.stage(t, user)
	}()
	<-blocked
	<-blocked
	time.Sleep(time.Second) // for requests in flight, which would start the job again
	_, err := s.nodes[1].Unstage(t.Context(), user, control.UnstageRequest{Job: "job"})
	nodetest.Check(t, err)
	for _, h := range (<-reported).Hosts {
		if h.Error != errUnstaged.Error() {
			t.Errorf("%+v", h)
		}
	}
	s.expectJobs(t, 0)
}
