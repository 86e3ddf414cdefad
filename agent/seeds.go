package agent

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/await"
	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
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

// isDelegated reports whether this node runs the job as a seed outside it.
func (j *job) isDelegated() bool { return j.leases != nil }

// retriesDownload reports whether a failed download is tried again instead of failing the job: the user already has the
// image, or the job's own nodes decide how long to wait.
func (j *job) retriesDownload() bool { return j.isDelegated() || j.progress.State().Done() }

// holdSeeds keeps this node's leases on the job's outside seeds, if it has any.
func (j *job) holdSeeds() {
	_ = j.resolution.Wait(j.ctx)
	p := j.resolution.Plan() // a job that has already ended still releases its seeds
	if p == nil {
		return
	}
	seeds, _ := p.OutsideSeeds(resolve.Request{})
	first, every := policy.SeedRenewals(p.Me, len(p.Nodes))
	for _, seed := range seeds {
		h := &leaseHolder{j: j, seed: seed, id: resolve.JobOn(p.Spec, seed.Name), held: first == 0}
		j.a.work.Go(func() { h.run(first, every) })
	}
}

// A leaseHolder is one node's lease on one seed.
type leaseHolder struct {
	j      *job
	seed   peer.Host
	id     string
	held   bool              // the seed expects a release
	secret map[string]string // that the seed has from this node
}

func (h *leaseHolder) run(first, every time.Duration) {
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
		switch s := j.progress.State(); {
		case finished == nil && s.Mount == "" && (!j.request().Leased || j.failed()): // nothing will read the image
			return
		case s.Local && j.session.HasSelected():
			h.release()
		case finished != nil || !j.session.Complete(): // a mount may also lose data later
			h.renew(await.Closed(j.claimed) && !s.Done() && j.request().Job != prestageJob)
		default:
			h.release()
		}
	}
}

func (h *leaseHolder) renew(waiting bool) {
	j, p, q := h.j, h.j.resolution.Plan(), h.j.request()
	lease := seedLease{ID: h.id, Waiting: waiting}
	withRequest := func() {
		_, theirs := p.OutsideSeeds(q)
		lease.Request = &theirs
	}
	if !maps.Equal(q.Secret, h.secret) {
		withRequest()
	}
	ctx := j.a.ctx // a cancelled renewal could arrive after the release
	status, err := cluster.Call(ctx, j.a.node, h.seed, seedLeaseRPC, lease)
	if errors.Is(err, peer.ErrNotHere) && q.Job != "" { // a spec alone does not tell the request
		withRequest()
		lease.Spec = p.Encoded
		status, err = cluster.Call(ctx, j.a.node, h.seed, seedLeaseRPC, lease)
	}
	h.held = true // even after an error the seed may have taken it
	if err != nil {
		j.a.log.Debug("cannot renew the lease on a seed", "job", j.id, "host", h.seed.Name, "cause", err)
		status.Error = "its agent does not respond"
	} else {
		h.secret = q.Secret
	}
	j.seedErrors.Store(h.seed.Name, status.Error)
	h.record(status.Bytes)
}

// record keeps what the seed has fetched for reports, since the seed does not.
func (h *leaseHolder) record(fetched control.Sources) {
	if fetched.Origin <= h.j.progress.State().Seeds[h.seed.Name].Origin {
		return
	}
	h.j.progress.Update(func(s *control.HostState) {
		seeds := map[string]control.Sources{} // copies of the state share the map
		maps.Copy(seeds, s.Seeds)
		seeds[h.seed.Name], s.Seeds = fetched, seeds
	})
}

// release gives up the lease, unless the agent is stopping: its successor continues the job.
func (h *leaseHolder) release() {
	j := h.j
	if !h.held {
		return
	}
	h.held = false
	lease := seedLease{ID: h.id, Release: true, Complete: j.progress.State().Ready == control.Complete}
	status, _ := cluster.Call(j.a.ctx, j.a.node, h.seed, seedLeaseRPC, lease) // otherwise it expires
	h.record(status.Bytes)
	if s := j.progress.State(); s.Done() && s.Seeds != nil {
		j.saveHistory()
	}
}

// explainSeedError adds what is known of the outside seeds to the error of a download.
func (j *job) explainSeedError(err error) error {
	if !errors.Is(err, origin.ErrUnreachable) && !errors.Is(err, context.DeadlineExceeded) {
		return err
	}
	for seed, text := range j.seedErrors.Range {
		if text != "" {
			err = fmt.Errorf("%w (seed %s: %s)", err, seed, text)
		}
	}
	return err
}

func (a *swarm) handleSeedLease(_ context.Context, from string, q seedLease) (seedStatus, error) {
	if q.Request != nil && q.Request.ID() != q.ID {
		return seedStatus{}, fmt.Errorf("%w: the request is not that of job %.200q", peer.ErrProtocol, q.ID)
	}
	if q.Request != nil && q.Spec != nil {
		if err := a.resumeDelegated(from, *q.Request, q.Spec); err != nil {
			return seedStatus{}, err
		}
	}
	j := a.job(q.ID)
	switch {
	case j == nil || !j.isDelegated() || j.ctx.Err() != nil:
		return seedStatus{}, peer.ErrNotHere
	case !j.request().Has(from) || q.Request != nil && j.collides(*q.Request):
		return seedStatus{}, j.deny(from)
	case q.Request != nil:
		j.renewSecret(*q.Request)
	}
	j.leases.update(from, q)
	s := j.progress.State()
	return seedStatus{Error: s.Error, Bytes: s.Bytes}, nil
}

// resumeDelegated starts a delegated job with the spec that it had before, unless it is running.
func (a *swarm) resumeDelegated(from string, q resolve.Request, encoded []byte) error {
	spec, err := planner.DecodeJobSpec(encoded)
	if err != nil || q.Delegation == "" || resolve.JobOn(spec, a.o.Name) != q.ID() {
		return fmt.Errorf("%w: not a spec of job %.200q", peer.ErrProtocol, q.ID())
	}
	if err := a.checkPeerRequest(from, q); err != nil {
		return err
	}
	if err := a.resolver.CheckSigner(spec, q); err != nil {
		return err
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.jobs[q.ID()] == nil && !a.draining.Load() && a.ctx.Err() == nil {
		j := a.newJob(q.ID(), q)
		close(j.claimed)
		j.resolution.Offer(encoded)
		a.start(j, from)
	}
	return nil
}

// endWhenReleased ends a delegated job that no node needs any more.
func (j *job) endWhenReleased() {
	defer func() { _ = j.a.end(j) }() // only a mount can fail to end
	if j.resolution.Wait(j.ctx) != nil {
		_ = await.Sleep(j.ctx, j.a.o.Ask) // the other seed gets the same error, without asking the registry again
		return
	}
	j.leases.begin()
	for finished := j.finished; j.leases.needed(finished == nil, j.session.Complete()); {
		select {
		case <-j.ctx.Done():
			return
		case <-finished:
			finished = nil
		case <-j.leases.released:
		case <-time.After(policy.SeedLeaseRenewal):
		}
	}
}

// leases are the nodes that need a delegated job.
type leases struct {
	released chan struct{} // capacity 1

	mu        sync.Mutex
	nodes     map[string]lease // nil until the first renewal
	last      time.Time        // of any renewal or release, or of the spec
	completed bool             // see seedLease.Complete
}

type lease struct {
	expires time.Time
	waiting bool
}

func newLeases() *leases { return &leases{released: make(chan struct{}, 1)} }

// begin starts the time within which the first node must take a lease.
func (l *leases) begin() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.last = time.Now()
}

func (l *leases) update(node string, q seedLease) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.nodes == nil {
		l.nodes = map[string]lease{}
	}
	l.last, l.completed = time.Now(), l.completed || q.Complete
	if q.Release {
		delete(l.nodes, node)
		await.Poke(l.released)
	} else {
		l.nodes[node] = lease{l.last.Add(policy.SeedLeaseTTL), q.Waiting}
	}
}

// awaited reports whether a user is waiting for the job. That is assumed until a node has told.
func (l *leases) awaited() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, held := range l.nodes {
		if held.waiting {
			return true
		}
	}
	return l.nodes == nil
}

// needed reports whether the job should go on. After the last release it may finish a copy that a node has completed,
// so that the next job finds it verified and indexed.
func (l *leases) needed(finished, downloaded bool) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	maps.DeleteFunc(l.nodes, func(_ string, held lease) bool { return now.After(held.expires) })
	recent := now.Sub(l.last) < policy.SeedLeaseTTL
	if l.nodes == nil {
		return recent
	}
	return len(l.nodes) > 0 || l.completed && !finished && (downloaded || recent)
}
