package swarm

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/peer"
)

// A seed outside a job runs a delegated job for it (resolve/outside.go). No scheduler tells the seed when that job ends,
// and it stores nothing about it. The job's nodes hold leases instead, for as long as they may need data:
//
//   - A renewal says whether anybody is waiting. If not, the seed works within its budget.
//   - It carries the request when the credentials have changed, and the spec too when the seed does not know the job:
//     its agent has restarted, or a node needs it again.
//   - Without leases the seed ends the job. Only cached data stays.

var seedLeaseRPC = peer.Question[seedLease, seedStatus]{Name: "SeedLease", MaxAsk: 32 << 20}

type seedLease struct {
	ID       string           `json:"id"` // of the delegated job
	Waiting  bool             `json:"waiting,omitempty"`
	Release  bool             `json:"release,omitempty"`
	Complete bool             `json:"complete,omitempty"` // the node has the whole image, so the seed should finish its copy
	Request  *resolve.Request `json:"request,omitempty"`
	Spec     []byte           `json:"spec,omitempty"`
}

type seedStatus struct {
	Error string          `json:"error,omitempty"` // why the delegated job has failed
	Bytes control.Sources `json:"bytes,omitzero"`  // what the seed has fetched for it
}

// outsideSeeds are the seeds of a job that are not among its nodes.
type outsideSeeds struct {
	job    *Job
	errors sync.Map // seed → what was wrong with it at the last renewal, or ""
}

// hold keeps this node's leases on the job's outside seeds, if it has any.
func (o *outsideSeeds) hold() {
	j := o.job
	_ = j.resolution.Wait(j.ctx)
	p := j.Plan() // a job that has already ended still releases its seeds
	if p == nil {
		return
	}
	seeds, _ := p.OutsideSeeds(resolve.Request{})
	first, every := policy.SeedRenewals(p.Me, len(p.Nodes))
	for _, seed := range seeds {
		h := &seedLeaseClient{j: j, seed: seed, id: resolve.JobOn(p.Spec, seed.Name), held: first == 0}
		j.swarm.Go(func() { h.run(first, every) })
	}
}

// explain adds what is known of the outside seeds to the error of a download.
func (o *outsideSeeds) explain(err error) error {
	if !errors.Is(err, origin.ErrUnreachable) && !errors.Is(err, context.DeadlineExceeded) {
		return err
	}
	for seed, text := range o.errors.Range {
		if text != "" {
			err = fmt.Errorf("%w (seed %s: %s)", err, seed, text)
		}
	}
	return err
}

// A seedLeaseClient is one node's lease on one seed.
type seedLeaseClient struct {
	j      *Job
	seed   peer.Host
	id     string
	held   bool              // the seed expects a release
	secret map[string]string // that the seed has from this node
}

func (h *seedLeaseClient) run(first, every time.Duration) {
	j, finished := h.j, h.j.finished
	defer h.release()
	for next := time.After(first); ; {
		select {
		case <-j.ctx.Done():
			return
		case <-finished:
			finished = nil
		case <-next:
			next = time.After(every)
		}
		switch s := j.Progress.State(); {
		case finished == nil && s.Mount == "" && (!j.traits().Leased || j.failed()): // nothing will read the image
			return
		case (s.Local || j.awaitsOwner.Load()) && j.Session.HasSelected():
			h.release()
		case finished != nil || !j.Session.Complete(): // a mount may also lose data later
			h.renew(policy.IsAwaited(j.traits().Traits, j.pacer.state()))
		default:
			h.release()
		}
	}
}

func (h *seedLeaseClient) renew(waiting bool) {
	j, p, q := h.j, h.j.Plan(), h.j.Request()
	lease := seedLease{ID: h.id, Waiting: waiting}
	withRequest := func() {
		_, theirs := p.OutsideSeeds(q)
		lease.Request = &theirs
	}
	if !maps.Equal(q.Secret, h.secret) {
		withRequest()
	}
	ctx := j.swarm.ctx // a cancelled renewal could arrive after the release
	status, err := cluster.Call(ctx, j.swarm.Node, h.seed, seedLeaseRPC, lease)
	if errors.Is(err, peer.ErrNotHere) && q.Job != "" { // a spec alone does not tell the request
		withRequest()
		lease.Spec = p.Encoded
		status, err = cluster.Call(ctx, j.swarm.Node, h.seed, seedLeaseRPC, lease)
	}
	h.held = true // even after an error the seed may have taken it
	if err != nil {
		j.swarm.Log.Debug("cannot renew the lease on a seed", "job", j.ID, "host", h.seed.Name, "cause", err)
		status.Error = "its agent does not respond"
	} else {
		h.secret = q.Secret
	}
	j.seeds.errors.Store(h.seed.Name, status.Error)
	h.record(status.Bytes)
}

// record keeps what the seed has fetched for reports, since the seed does not.
func (h *seedLeaseClient) record(fetched control.Sources) {
	if fetched.Origin <= h.j.Progress.State().Seeds[h.seed.Name].Origin {
		return
	}
	h.j.Progress.Update(func(s *control.HostState) {
		seeds := map[string]control.Sources{} // copies of the state share the map
		maps.Copy(seeds, s.Seeds)
		seeds[h.seed.Name], s.Seeds = fetched, seeds
	})
}

// release gives up the lease, unless the agent is stopping: its successor continues the job.
func (h *seedLeaseClient) release() {
	j := h.j
	if !h.held {
		return
	}
	h.held = false
	lease := seedLease{ID: h.id, Release: true, Complete: j.Progress.State().Ready == control.Complete}
	status, _ := cluster.Call(j.swarm.ctx, j.swarm.Node, h.seed, seedLeaseRPC, lease) // otherwise it expires
	h.record(status.Bytes)
	if s := j.Progress.State(); s.Done() && s.Seeds != nil {
		j.saveHistory()
	}
}
