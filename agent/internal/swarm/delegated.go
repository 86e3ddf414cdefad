package swarm

import (
	"context"
	"fmt"
	"maps"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
)

func (sw *Swarm) handleSeedLease(_ context.Context, from string, q seedLease) (seedStatus, error) {
	if q.Request != nil && q.Request.ID() != q.ID {
		return seedStatus{}, fmt.Errorf("%w: the request is not that of job %.200q", peer.ErrProtocol, q.ID)
	}
	if q.Request != nil && q.Spec != nil {
		if err := sw.resumeDelegated(from, *q.Request, q.Spec); err != nil {
			return seedStatus{}, err
		}
	}
	j := sw.Job(q.ID)
	switch {
	case j == nil || !j.traits().Delegated || j.ctx.Err() != nil:
		return seedStatus{}, peer.ErrNotHere
	case !j.Request().Has(from) || q.Request != nil && j.collides(*q.Request):
		return seedStatus{}, j.deny(from)
	case q.Request != nil:
		j.RenewSecret(*q.Request)
	}
	j.seedLeases.update(from, q)
	s := j.Progress.State()
	return seedStatus{Error: s.Error, Bytes: s.Bytes}, nil
}

// resumeDelegated starts a delegated job with the spec that it had before, unless it is running.
func (sw *Swarm) resumeDelegated(from string, q resolve.Request, encoded []byte) error {
	spec, err := planner.DecodeJobSpec(encoded)
	if err != nil || q.Delegation == "" || resolve.JobOn(spec, sw.o.Name) != q.ID() {
		return fmt.Errorf("%w: not a spec of job %.200q", peer.ErrProtocol, q.ID())
	}
	if err := sw.checkPeerRequest(from, q); err != nil {
		return err
	}
	if err := sw.Resolver.CheckSigner(spec, q); err != nil {
		return err
	}
	sw.mu.Lock()
	defer sw.mu.Unlock()
	if sw.jobs[q.ID()] == nil && !sw.draining.Load() && sw.ctx.Err() == nil {
		j := sw.newJob(q.ID(), q)
		close(j.request.claimed)
		j.request.own(ownerOf(q, ""), q)
		j.resolution.Offer(encoded)
		sw.start(j, from)
	}
	return nil
}

// endWhenReleased ends a delegated job that no node needs any more.
func (sw *Swarm) endWhenReleased(j *Job) {
	defer func() { _ = sw.End(j) }() // it has delivered nothing that could fail to end
	if j.resolution.Wait(j.ctx) != nil {
		_ = await.Sleep(j.ctx, sw.o.Ask) // the other seed gets the same error, without asking the registry again
		return
	}
	j.seedLeases.begin()
	for finished := j.finished; j.seedLeases.needed(finished == nil, j.Session.Complete()); {
		select {
		case <-j.ctx.Done():
			return
		case <-finished:
			finished = nil
		case <-j.seedLeases.released:
		case <-time.After(policy.SeedLeaseRenewal):
		}
	}
}

// seedLeases are the nodes that need a delegated job.
type seedLeases struct {
	released chan struct{} // capacity 1

	mu        sync.Mutex
	nodes     map[string]seedLeaseTerm // nil until the first renewal
	last      time.Time                // of any renewal or release, or of the spec
	completed bool                     // see seedLease.Complete
}

type seedLeaseTerm struct {
	expires time.Time
	waiting bool
}

func newSeedLeases() *seedLeases { return &seedLeases{released: make(chan struct{}, 1)} }

// begin starts the time within which the first node must take a lease.
func (l *seedLeases) begin() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.last = time.Now()
}

func (l *seedLeases) update(node string, q seedLease) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.nodes == nil {
		l.nodes = map[string]seedLeaseTerm{}
	}
	l.last, l.completed = time.Now(), l.completed || q.Complete
	if q.Release {
		delete(l.nodes, node)
		await.Poke(l.released)
	} else {
		l.nodes[node] = seedLeaseTerm{l.last.Add(policy.SeedLeaseTTL), q.Waiting}
	}
}

// awaited reports whether a user is waiting for the job. That is assumed until a node has told.
func (l *seedLeases) awaited() bool {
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
func (l *seedLeases) needed(finished, downloaded bool) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	maps.DeleteFunc(l.nodes, func(_ string, held seedLeaseTerm) bool { return now.After(held.expires) })
	recent := now.Sub(l.last) < policy.SeedLeaseTTL
	if l.nodes == nil {
		return recent
	}
	return len(l.nodes) > 0 || l.completed && !finished && (downloaded || recent)
}
