package indexer

import (
	"context"
	"errors"
	"time"

	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// A builder works while the layer arrives. Its index is due once the layer has been complete here for a grace period plus
// its size divided by minBuildRate. It is overdue unless the node that should deliver it then reports progress, because
// on busy nodes another build would only slow the first one down.
const (
	buildGrace   = 3 * time.Second
	confirmGrace = time.Minute
	minBuildRate = 20 << 20 // bytes per second
)

var errOverdue = errors.New("the layer index is overdue")

// progressRPC asks whether it is worth waiting longer for indexRPC. Agents that do not know it get no more time.
var progressRPC = peer.Question[progressRequest, bool]{Name: "IndexProgress", Timeout: time.Minute}

type progressRequest struct {
	Plan    string      `json:"plan"`
	Layer   ztoc.Digest `json:"layer"`
	Attempt int32       `json:"attempt"` // 1 while the caller waits for the layer's first builder, 2 for the second
}

// Values of Set.attempts besides those of progressRequest.Attempt.
const (
	notStarted = 0
	building   = builders + 1
)

// awaitOverdue returns errOverdue when a node is excluded or should have delivered the index of layer n.
func (s *Set) awaitOverdue(ctx context.Context, node, n int, grace time.Duration) error {
	h := s.session.Blobs[n]
	var deadline time.Time
	for await.Sleep(ctx, planner.LookEvery) == nil {
		if deadline.IsZero() && h.Complete() {
			deadline = time.Now().Add(grace + time.Duration(h.Ref.Size/minBuildRate)*time.Second)
		}
		if s.session.Is(node, cluster.Excluded) {
			return errOverdue
		}
		if deadline.IsZero() || time.Now().Before(deadline) || s.x.Node.Grace(ctx, 0) != nil {
			continue
		}
		if !s.reportsProgress(ctx, node, n) && ctx.Err() == nil {
			return errOverdue
		}
		deadline = time.Now().Add(buildGrace)
	}
	return nil
}

// reportsProgress asks a node about the index of layer n. A confirmation is not extended, because a mount does not need it.
func (s *Set) reportsProgress(ctx context.Context, node, n int) bool {
	if await.Closed(s.used[n].done) {
		return false
	}
	q := progressRequest{Plan: s.plan.ID, Layer: s.session.Blobs[n].Ref.Digest, Attempt: s.attempts[n].Load()}
	progress, err := cluster.AskWithin(ctx, s.x.Node, s.plan.Nodes[node], progressRPC, q, buildGrace)
	return err == nil && progress
}

func (x *Indexer) handleProgress(ctx context.Context, _ string, q progressRequest) (bool, error) {
	s, n, err := x.findLayer(ctx, q.Plan, q.Layer)
	if err != nil {
		return false, err
	}
	switch attempt := s.attempts[n].Load(); {
	case await.Closed(s.used[n].done): // the caller is fetching the index
		return true, nil
	case attempt == building: // another node would be faster than one that is limited by its link or its budget
		return s.session.Blobs[n].Complete() && !s.session.Background() && x.isAdvancing(), nil
	default:
		// This node's own wait is bounded in the same way. In a later attempt it may be waiting for the caller, so
		// reporting progress then could close a cycle of waits.
		return attempt != notStarted && attempt <= q.Attempt, nil
	}
}

// advance records that a build has made progress.
func (x *Indexer) advance() { x.advanced.Store(new(time.Now())) }

// isAdvancing reports whether any build on this node has recently made progress, since builds wait for each other's slots.
func (x *Indexer) isAdvancing() bool {
	last := x.advanced.Load()
	return last != nil && time.Since(*last) < policy.ForwardTimeout
}
