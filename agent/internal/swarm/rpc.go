package swarm

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// The peer RPCs of the job lifecycle. The internal packages register their own.
var (
	stageRPC    = peer.Question[resolve.Request, struct{}]{Name: "Stage", MaxAsk: 4 << 20}
	announceRPC = peer.Question[resolve.Request, struct{}]{Name: "Coming", MaxAsk: 4 << 20}
	stateRPC    = peer.Question[stateRequest, stateResponse]{Name: "State", MaxAnswer: 1 << 20, Timeout: 10 * time.Second}
	unstageRPC  = peer.Question[unstageRequest, control.UnstagedHost]{Name: "Unstage", Timeout: 30 * time.Second}
)

// A stateRequest is a long poll. It is answered when the job is done, or after Every.
type stateRequest struct {
	ID      string        `json:"id"`
	Version int           `json:"version"` // that the caller has; -1: none
	Every   time.Duration `json:"every"`
	// Waited is how long a command has been waiting for all nodes. The request that began the job may have arrived much later.
	Waited time.Duration `json:"waited,omitempty"`
}

type stateResponse struct {
	State   control.HostState `json:"state"`
	Version int               `json:"version"`
	Digest  ztoc.Digest       `json:"digest,omitempty"`
	Plan    string            `json:"plan,omitempty"`
	// DependsOn is set if the job is not held on the answering node. It names the peer that probably holds it.
	DependsOn string `json:"dependsOn,omitempty"`
}

type unstageRequest struct {
	Job       string `json:"job"`
	UID       int64  `json:"uid"`                 // -1: any
	Unclaimed bool   `json:"unclaimed,omitempty"` // only withdraw an announcement, and Within
	Over      bool   `json:"over,omitempty"`      // see control.UnstageRequest
	Within    string `json:"within,omitempty"`    // see control.UnstageRequest
	KeepIdle  bool   `json:"-"`
}

const (
	stateEvery  = 300 * time.Millisecond // the shortest interval between progress reports
	planTimeout = 2 * time.Second        // of handlePlan; well within that of peer.Begin
)

func (sw *Swarm) handle() {
	s := sw.Node.Server
	peer.Handle(s, peer.Begin, sw.handlePlan)
	peer.Handle(s, announceRPC, sw.handleAnnounce)
	peer.Handle(s, seedLeaseRPC, sw.handleSeedLease)
	sw.handleTrees()
	peer.Handle(s, stateRPC, sw.handleState)
	peer.Handle(s, neededRPC, sw.handleNeeded)
	peer.Handle(s, removeRPC, sw.handleRemove)
	peer.Handle(s, unstageRPC, sw.handleUnstage)
	peer.Handle(s, stageRPC, func(_ context.Context, from string, q resolve.Request) (struct{}, error) {
		return struct{}{}, sw.stageFor(from, q)
	})
	peer.Handle(s, resolve.SpecRPC, func(ctx context.Context, from string, q resolve.Request) ([]byte, error) {
		if q.Delegation == "" {
			sw.ends.awaitRequeue(ctx, q.Job, sw.o.Ask)
		} else if err := sw.o.Images(q.Image); err != nil {
			return sw.Resolver.Refusal(err), nil
		}
		j, err := sw.beginFor(from, q)
		if err != nil {
			return nil, err
		}
		return j.resolution.Respond(ctx)
	})
}

// handlePlan takes a spec from a peer that already follows it, so that nobody waits for this node's own prolog. It
// answers once the peer's next request will find the plan.
func (sw *Swarm) handlePlan(ctx context.Context, from string, encoded []byte) (struct{}, error) {
	j, err := sw.offerPlan(ctx, from, encoded)
	if j != nil {
		ctx, cancel := context.WithTimeout(ctx, planTimeout)
		defer cancel()
		_ = j.resolution.Wait(ctx)
	}
	return struct{}{}, err
}

// offerPlan returns the job that takes a peer's spec, if any.
func (sw *Swarm) offerPlan(ctx context.Context, from string, encoded []byte) (*Job, error) {
	spec, err := planner.DecodeJobSpec(encoded)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", peer.ErrProtocol, err)
	}
	if !resolve.CanFollow(spec) {
		sw.Transfers.Ignore(spec.ID().String())
		return nil, fmt.Errorf("%w: node %s uses planner version %d, not %d", peer.ErrNotHere, sw.o.Name, planner.Version, spec.Planner)
	}
	q := resolve.RequestOf(spec)
	if err := sw.checkPeerRequest(from, q); err != nil {
		return nil, err
	}
	id := resolve.JobOn(spec, sw.o.Name)
	if id == spec.Job {
		sw.ends.awaitRequeue(ctx, nameInID(id), planTimeout)
	}
	j, known := sw.Job(id), q
	if j != nil {
		known = j.Request()
	}
	unsigned := sw.Resolver.CheckSigner(spec, known)
	sw.mu.Lock()
	defer sw.mu.Unlock()
	switch {
	case j != nil && !j.admits(from, q):
		return nil, j.deny(from)
	case j != nil && unsigned == nil:
		j.noteAsker(from)
		j.resolution.Offer(encoded)
	case sw.jobs[id] != nil: // it keeps asking the resolvers
		return nil, nil
	case id != spec.Job: // an outside seed needs the request and a lease
		return nil, peer.ErrNotHere
	case unsigned != nil || sw.draining.Load() || sw.ctx.Err() != nil:
		return nil, cmp.Or(unsigned, peer.ErrNotHere)
	default:
		if err := sw.ends.checkNotEnded(id); err != nil {
			return nil, err
		}
		j = sw.newJob(spec.Job, q)
		j.resolution.Offer(encoded)
		sw.start(j, from)
	}
	return j, nil
}

func (sw *Swarm) handleState(ctx context.Context, from string, q stateRequest) (r stateResponse, _ error) {
	j := sw.Job(q.ID)
	// Report an unstaged job as unstaged even if it has reappeared as an unclaimed job. That happens when a peer that still has the job
	// offers its plan to this node.
	if (j == nil || !j.Claimed()) && sw.ends.has(q.ID, endUnstaged) {
		r.State = control.HostState{Phase: control.PhaseFailed, Error: errUnstaged.Error(), Code: control.CodeOther}
		return r, nil
	}
	if j == nil {
		return r, peer.ErrNotHere
	}
	if !j.Request().Has(from) {
		return r, j.deny(from)
	}
	j.Progress.BackdateWait(j.waiting, q.Waited)
	poll, cancel := context.WithTimeout(ctx, min(max(q.Every, stateEvery), 5*time.Second))
	defer cancel()
	for {
		var changed <-chan struct{}
		if r.State, r.Version, changed = j.Progress.Watch(); r.Version > q.Version && r.State.Done() || await.Chan(poll, changed) != nil {
			r.Digest, r.Plan = j.resolved()
			r.DependsOn = sw.presumedOwner(j)
			return r, context.Cause(ctx)
		}
	}
}

func (sw *Swarm) handleUnstage(ctx context.Context, from string, q unstageRequest) (control.UnstagedHost, error) {
	jobs, scheduler := sw.JobsOf(q.Job, q.UID), sw.o.Scheduler(from)
	if q.Unclaimed {
		jobs = append(jobs, sw.namelessJobs(q.Job)...)
	}
	for _, j := range jobs {
		if !scheduler && !j.Request().Has(from) {
			return control.UnstagedHost{}, j.deny(from)
		}
	}
	isKept := sw.leaveToOthers(ctx, jobs, q.Within, nil) // thousands of nodes must not ask the scheduler
	if isKept {
		return control.UnstagedHost{Host: sw.o.Name, Kept: true}, nil
	}
	q.Over = q.Over && scheduler
	if !q.Unclaimed {
		sw.markUnstaged(jobs)
	}
	return sw.unstageHere(ctx, q, jobs), nil
}
