// Package transfer moves a job's blobs into the local cache and serves them to peers. A Session follows one plan:
//
//  1. The root of each distribution tree fetches its pieces in long range requests; every other node has streams
//     from its parents (seed.go, parent.go, lane.go). What arrives is cached and forwarded at once (serve.go).
//  2. A slow, unreachable or faulty parent is excluded for the rest of the job. The next parent takes over, and in
//     the end the registry. A node that enough children find slow stops seeding (seeding.go).
//  3. A mount's cache miss travels up a tree at once, ahead of the plan (read.go, miss.go).
//  4. Each layer is hashed as it arrives. Corrupt pieces are traced to their source and replaced (repair.go). What
//     a mount finds corrupt is dropped here and at the peers that would send it again (reject.go).
//  5. Separate jobs that need a layer at the same time fetch it through the earliest one (follow.go, lead.go).
//
// This package measures and acts; packages policy and planner decide (sources.go, stragglers.go). A byte may leave the
// registry more than once: an excluded seed may already have fetched what its backup fetches again.
package transfer

import (
	"context"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/internal/memo"
	"github.com/muster-hpc/muster/agent/internal/swarm/authz"
	"github.com/muster-hpc/muster/agent/internal/swarm/backoff"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/internal/swarm/budget"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// Options configure a Service.
type Options struct {
	Node       *cluster.Node
	Cache      *blob.Cache
	Authz      *authz.Authorizer
	Backoff    *backoff.Table
	Repository func(ref string, secret map[string]string) (origin.Repository, error)
	Serves     func(job string) bool // whether to accept prefetch streams now, for a job or for none
	Busy       func() bool           // whether tasks run on this node
	Budget     *budget.Budget        // for background work meanwhile
	Requests   int                   // concurrent registry requests per job
	RetryFor   time.Duration         // how long a failing registry is retried
	PlanWait   time.Duration         // how long a request for an unknown plan waits for it
}

// A Service holds a node's sessions and answers its peers.
type Service struct {
	Options
	ignored memo.Map[string, bool] // IDs of plans that this node will never follow
	relays  relays

	mu       sync.Mutex
	sessions map[string]*Session // by plan ID
	pulls    map[string]*Session // by pull ID
	added    await.Signal
}

// New registers the transfer RPCs.
func New(o Options) *Service {
	v := &Service{Options: o, sessions: map[string]*Session{}, pulls: map[string]*Session{}}
	peer.Handle(o.Node.Server, peer.Tell, v.handleNote)
	peer.Handle(o.Node.Server, sampleRPC, v.handleSample)
	peer.Handle(o.Node.Server, hashesRPC, v.handleHashes)
	peer.Handle(o.Node.Server, recheckRPC, v.handleRecheck)
	peer.Handle(o.Node.Server, compareRPC, v.handleCompare)
	peer.Handle(o.Node.Server, ancestryRPC, v.handleAncestry)
	return v
}

func (v *Service) find(plan string) (*Session, <-chan struct{}) {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.sessions[plan], v.added.Next()
}

// findFor returns the session of a plan, if a peer is one of its nodes and may read its blob n.
func (v *Service) findFor(ctx context.Context, from, plan string, n int) (*Session, error) {
	s, _ := v.find(plan)
	if s == nil || n < 0 || n >= len(s.Blobs) {
		return nil, peer.ErrNotHere
	}
	if s.Plan.Host(from) < 0 {
		return nil, peer.ErrDenied
	}
	if err := v.Authz.MayServe(ctx, peer.Asker{Name: from}, s.Access, s.Blobs[n].Ref); err != nil {
		return nil, err
	}
	return s, nil
}

// Await returns the session of a plan, or nil. It waits briefly, because the job may be about to start here.
func (v *Service) Await(ctx context.Context, plan string) *Session {
	if _, err := planner.ParsePlanID(plan); err != nil || v.ignored.Has(plan) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, v.PlanWait)
	defer cancel()
	for {
		if s, added := v.find(plan); s != nil || await.Chan(ctx, added) != nil {
			return s
		}
	}
}

// Ignore stops Await from waiting for a plan.
func (v *Service) Ignore(plan string) { v.ignored.Put(plan, true, memo.Forever) }

// Layers lists the layers of all sessions.
func (v *Service) Layers() (refs []ztoc.BlobRef) {
	v.mu.Lock()
	defer v.mu.Unlock()
	for _, s := range v.sessions {
		for _, n := range s.Plan.Layers {
			refs = append(refs, s.Blobs[n].Ref)
		}
	}
	return refs
}

func (v *Service) handleNote(ctx context.Context, from string, n peer.Note) (struct{}, error) {
	if s := v.Await(ctx, n.Plan); s != nil && s.Plan.Host(from) >= 0 {
		switch n.Kind {
		case peer.NoteQuiet:
			v.Backoff.Report(s.registry.key(), from, n.For)
		case peer.NoteReader:
			s.registry.throttle.hold(n.For)
		case peer.NoteSlow:
			s.seeding.reportedSlow(s.Plan.Host(from))
		}
	}
	return struct{}{}, nil
}
