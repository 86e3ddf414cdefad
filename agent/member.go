package agent

import (
	"cmp"
	"context"
	"io"
	"log/slog"
	"os"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/panics"
	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// MemberOptions configure a Member. The fields mean the same as those of Options, and the first five are required.
type MemberOptions struct {
	Name       string
	Listen     string
	Network    peer.Network
	Store      *store.Store
	Repository func(ref string, secret map[string]string) (origin.Repository, error)

	SpanSize int64
	NoIndex  bool
	Trust    Trust
	Patience time.Duration // 5 minutes by default, as for a process that pulls alone
	Tool     string
	ExitCode func(error) int
	Log      *slog.Logger
}

// A Member shares image pulls with other members and agents from within any process. It needs no daemon, control socket
// or gossip, and mounts nothing itself.
type Member struct{ swarm *swarm }

// Join starts to listen for peers.
func Join(o MemberOptions) (*Member, error) {
	m := new(Member)
	var err error
	m.swarm, err = newSwarm(Options{
		Name: o.Name, Listen: []string{o.Listen}, Network: o.Network, Store: o.Store, Repository: o.Repository,
		SpanSize: o.SpanSize, NoIndex: o.NoIndex, Tool: o.Tool, ExitCode: o.ExitCode, Log: o.Log,
		Trust: o.Trust, Patience: cmp.Or(o.Patience, policy.DefaultPatience),
	}, memberBlobs{m})
	if err != nil {
		return nil, err
	}
	if err := m.swarm.listen(); err != nil {
		m.Close()
		return nil, err
	}
	return m, nil
}

type memberBlobs struct{ m *Member }

func (b memberBlobs) Open(ctx context.Context, from peer.Asker, d ztoc.Digest) (peer.Blob, error) {
	return b.m.swarm.transfers.Open(ctx, from, d)
}

// Addr is where peers reach the member.
func (m *Member) Addr() string { return m.swarm.node.Self().Addr }

// Open stages an image for the calling user, and returns it when this node has reached q.Ready. Each node in q.Hosts
// makes the same call. The download continues until Close, and reads of missing data go through the swarm.
//
// Of o, only the fields that concern presentation apply. Close the image before the member.
func (m *Member) Open(ctx context.Context, q control.StageRequest, o image.Options) (*image.Image, error) {
	q.UID, q.Here, q.NoMount, q.Announce = -1, true, true, false
	q.Exact = q.Exact || o.Squashfs
	request, err := m.swarm.requestOf(ctx, control.Caller{UID: uint32(os.Geteuid()), GID: uint32(os.Getegid())}, q)
	if err != nil {
		return nil, err
	}
	j, err := m.swarm.begin(request)
	if err != nil {
		return nil, err
	}
	state, err := j.until(ctx, control.HostState.Done)
	if err != nil {
		return nil, err
	}
	if state.Phase == control.PhaseFailed {
		return nil, &control.Error{Text: state.Error, Code: state.Code}
	}
	img, err := j.loadImage(ctx)
	if err != nil {
		return nil, err
	}
	o.Repo, o.Store, o.Platform, o.Job = nil, m.swarm.o.Store, q.Platform, j.id
	o.Alone, o.Unclaimed, o.PatientPrefetch = len(request.Hosts) == 1, true, true
	return image.OpenResolved(ctx, img, jobBlobs{j}, o)
}

// Records describes the member's jobs as of now.
func (m *Member) Records() []control.Record { return m.swarm.summaries() }

// Close stops all transfers and leaves the swarm. Peers fetch elsewhere what they still lack.
func (m *Member) Close() {
	a := m.swarm
	for _, j := range a.allJobs() {
		_ = a.end(j) // only a mount can fail to end
	}
	a.stopJobs()
	a.disconnect()
}

// jobBlobs is the fetch.Origin of an image that is served in the same process as its job.
type jobBlobs struct{ j *job }

func (b jobBlobs) Blob(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
	n, err := b.j.blobNumber(d, r)
	if err != nil {
		return nil, err
	}
	body, w := io.Pipe()
	go func() {
		var err error
		defer func() { w.CloseWithError(err) }()
		defer panics.Recover(&err)
		err = b.j.session.Read(ctx, n, r, fetch.Priority(ctx) == ztoc.Prefetch, func(p []byte) error {
			_, err := w.Write(p)
			return err
		})
	}()
	return body, nil
}

// Reject implements fetch.Rejecter.
func (b jobBlobs) Reject(d ztoc.Digest, r ztoc.Range, cause error) {
	n, err := b.j.blobNumber(d, r)
	if err == nil {
		_ = b.j.session.Reject(b.j.ctx, n, r, cause.Error()) // the next read reports what is still wrong
	}
}
