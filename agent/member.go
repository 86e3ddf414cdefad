package agent

import (
	"cmp"
	"context"
	"log/slog"
	"os"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/client"
	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/agent/internal/swarm"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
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

	TrustAttached bool
	IndexLocation origin.IndexLocation // a member only reads it
	Approve       func(ctx context.Context, img origin.Image, uid uint32) error
}

// A Member shares image pulls with other members and agents from within any process. It needs no daemon, control socket
// or gossip, and mounts nothing itself.
type Member struct{ swarm *swarm.Swarm }

// Join starts to listen for peers.
func Join(o MemberOptions) (*Member, error) {
	m := new(Member)
	var err error
	m.swarm, err = newSwarm(Options{
		Name: o.Name, Listen: []string{o.Listen}, Network: o.Network, Store: o.Store, Repository: o.Repository,
		SpanSize: o.SpanSize, NoIndex: o.NoIndex, TrustAttached: o.TrustAttached, Tool: o.Tool, ExitCode: o.ExitCode, Log: o.Log,
		Approve: o.Approve, Trust: o.Trust, Patience: cmp.Or(o.Patience, policy.DefaultPatience), IndexLocation: o.IndexLocation,
	}, memberBlobs{m})
	if err != nil {
		return nil, err
	}
	m.swarm.Node.IsTask = true
	if err := m.swarm.Listen(); err != nil {
		m.Close()
		return nil, err
	}
	return m, nil
}

type memberBlobs struct{ m *Member }

func (b memberBlobs) Open(ctx context.Context, from peer.Asker, d ztoc.Digest) (peer.Blob, error) {
	return b.m.swarm.Transfers.Open(ctx, from, d)
}

// Addr is where peers reach the member.
func (m *Member) Addr() string { return m.swarm.Node.Self().Addr }

// SetHolders names other members that have probably cached the whole image (complete) or a large part of the image (partial). This member
// then tries those members before the registry. Call SetHolders before Open.
func (m *Member) SetHolders(complete, partial []peer.Host) {
	m.swarm.Node.AssumeHolders(cluster.BlobHolders{Complete: complete, Partial: partial})
}

// Offer lets all peers read the cached parts of the given layers, without an authorization check at the registry. Call Offer only if all
// peers belong to the same user. It reports whether this node has cached all of the layers' data (complete), or only a large part
// (partial); see SetHolders.
func (m *Member) Offer(layers []origin.Descriptor) (complete, partial bool) {
	var present, size int64
	for _, l := range layers {
		m.swarm.Authz.Offer(l.Digest)
		present += m.swarm.Cache.Present(l.Ref())
		size += l.Size
	}
	complete = size > 0 && present == size
	return complete, !complete && policy.IsWorthOffering(present, size)
}

// Open stages an image for the calling user, and returns it when this node has reached q.Ready. Each node in q.Hosts
// makes the same call. The download continues until Close, and reads of missing data go through the swarm. Of a SIF
// or squashfs file that need only be mounted, nothing moves until some node reads it.
//
// Of o, only the fields that concern presentation apply. Close the image before the member.
func (m *Member) Open(ctx context.Context, q control.StageRequest, o image.Options) (*image.Image, error) {
	q.UID, q.Here, q.NoMount, q.Announce = -1, true, true, false
	q.Exact = q.Exact || o.Squashfs
	request, err := m.swarm.RequestOf(ctx, control.Caller{UID: uint32(os.Geteuid()), GID: uint32(os.Getegid())}, q)
	if err != nil {
		return nil, err
	}
	request.OwnFiles, request.OwnCopy = true, q.OwnCopy
	j, err := m.swarm.Begin(request)
	if err != nil {
		return nil, err
	}
	endWait := j.BeginWait(request)
	state, err := j.Until(ctx, control.HostState.Done)
	endWait()
	staged := time.Now()
	if err != nil {
		return nil, err
	}
	if state.Phase == control.PhaseFailed {
		return nil, &control.Error{Text: state.Error, Code: state.Code}
	}
	img, err := j.LoadImage(ctx)
	if err != nil {
		return nil, err
	}
	o.Store, o.Platform, o.Job, o.Alone = m.swarm.Cache.Store, q.Platform, j.ID, len(request.Hosts) == 1
	opened, err := client.OpenOwn(ctx, img, swarm.Blobs{Job: j}, o)
	if err != nil {
		return nil, err
	}
	if q.Waited >= 0 {
		j.AddMountWait(time.Since(staged))
	}
	plan := j.Plan()
	opened.Offline, opened.Fallback = plan.Offline, plan.Fallback
	// OpenOwn finds the layer indexes in the cache, so it reports them as already cached (ModeKept). Correct this to ModePulled for the
	// layers that this job has just downloaded and indexed.
	for i, l := range opened.Layers {
		if l.Mode == image.ModeKept && !img.Ref.IsFile() && plan.IsLayer(plan.Number(l.Digest)) && plan.NodesIndex(l.Digest) {
			opened.Layers[i].Mode = image.ModePulled
		}
	}
	return opened, nil
}

// Records describes the member's jobs as of now.
func (m *Member) Records() []control.Record { return m.swarm.Records() }

// Close stops all transfers and leaves the swarm. Peers fetch elsewhere what they still lack.
func (m *Member) Close() {
	for _, j := range m.swarm.Jobs() {
		_ = m.swarm.End(j) // only a mount can fail to end
	}
	m.swarm.Stop()
	m.swarm.Close()
}
