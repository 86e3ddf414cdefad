package indexer

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/internal/swarm/nodetest"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/ztoc"
)

// withBlockedBuilder runs Ensure on all nodes. The first builder calls block before it reads the layer.
func (j *job) withBlockedBuilder(block func(context.Context)) {
	nodetest.Check(j.t, j.each(j.sets, func(s *Set, ctx context.Context) error {
		if s == j.sets[0] {
			var once sync.Once
			ctx = blob.WithPace(ctx, func(ctx context.Context, _ int64) { once.Do(func() { block(ctx) }) })
		}
		return j.ensure(s, ctx)
	}))
}

func (j *job) expectBuilt(want ...bool) {
	j.t.Helper()
	for i, s := range j.sets {
		if s.used[layerNumber].built != want[i] {
			j.t.Errorf("node %d has built the index: %v", i, !want[i])
		}
	}
}

func TestBuilderThatAdvancesIsNotOverdue(t *testing.T) {
	t.Parallel()
	j := newJob(t, TrustTwo)
	j.withBlockedBuilder(func(ctx context.Context) {
		for end := time.Now().Add(2 * buildGrace); time.Now().Before(end) && await.Sleep(ctx, 50*time.Millisecond) == nil; {
			j.sets[0].x.advance()
		}
	})
	j.expectBuilt(true, false, false)
}

func TestStalledBuilderIsReplacedOnce(t *testing.T) {
	t.Parallel()
	j := newJob(t, TrustTwo)
	j.withBlockedBuilder(func(ctx context.Context) {
		j.sets[0].x.advanced.Store(new(time.Now().Add(-policy.ForwardTimeout)))
		_ = await.Chan(ctx, j.sets[2].used[layerNumber].done)
	})
	j.expectBuilt(true, true, false)
}

func TestProgressReports(t *testing.T) {
	j := newJob(t, TrustTwo)
	s := j.sets[0]
	h := s.session.Blobs[layerNumber]
	expect := func(state string, attempt int32, want bool) {
		t.Helper()
		got, err := s.x.handleProgress(t.Context(), "b", progressRequest{Plan: s.plan.ID, Layer: h.Ref.Digest, Attempt: attempt})
		if got != want || err != nil {
			t.Errorf("%s, asked in attempt %d: %v, %v", state, attempt, got, err)
		}
	}
	expect("not started", 1, false)
	s.attempts[layerNumber].Store(1)
	expect("waiting for the first builder", 1, true)
	expect("waiting for the first builder", 2, true)
	s.attempts[layerNumber].Store(2)
	expect("waiting for the second builder", 1, false)

	s.attempts[layerNumber].Store(building)
	expect("building without progress", 1, false)
	_, err := s.buildArriving(t.Context(), layerNumber, j.registry.Image.Layers[0])
	nodetest.Check(t, err)
	expect("building", 1, true)
	j.budgeted.Store(true)
	expect("building within a budget", 1, false)
	j.budgeted.Store(false)
	h.Drop(ztoc.Range{End: 1})
	expect("building an incomplete layer", 1, false)
}
