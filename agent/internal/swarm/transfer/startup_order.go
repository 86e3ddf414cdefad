package transfer

import (
	"cmp"
	"iter"
	"slices"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/planner"
)

// A startupOrder lists the startup working set in the order in which programs read it. A plan has it only by offset, because the order
// follows from the profile and the layer indexes, which arrive while the download is already running. Only seeds need it: a parent sends
// pieces as they become ready.
type startupOrder struct{ ranges atomic.Pointer[[]planner.Run] }

// OrderStartup makes this node fetch the rest of its share of the startup working set in the order of some ranges.
func (s *Session) OrderStartup(ranges []planner.Run) { s.order.ranges.Store(&ranges) }

// inStartupOrder yields each of a seed's runs once. As soon as the order is known, it applies to the remaining ones.
func (d *download) inStartupOrder(runs []planner.Run) iter.Seq[planner.Run] {
	return func(yield func(planner.Run) bool) {
		var positions map[planner.Run]int64
		var requested int64
		for began := time.Now(); len(runs) > 0; {
			if order := d.order.ranges.Load(); order != nil && positions == nil {
				positions = positionsIn(*order, runs)
				slices.SortStableFunc(runs, func(a, b planner.Run) int { return cmp.Compare(positions[a], positions[b]) })
			}
			position, isKnown := positions[runs[0]]
			if !isKnown {
				position = requested * int64(len(d.Plan.Seeds()))
			}
			if d.isAhead(position, time.Since(began)) {
				_ = await.Sleep(d.ctx, policy.ThrottlePoll)
				continue
			}
			if !yield(runs[0]) {
				return
			}
			requested, runs = requested+runs[0].Range.Len(), runs[1:]
		}
	}
}

// isAhead reports whether fetching from a position in the startup working set would take the link from seeds that have its beginning.
func (d *download) isAhead(position int64, elapsed time.Duration) bool {
	hasOtherSeeds := len(d.Plan.Seeds()) > 1 && !d.selected.alone && !d.selected.partial
	isStarting := d.router.request().Ready == control.Mounted && !d.warm.Load() && d.ctx.Err() == nil
	return hasOtherSeeds && isStarting && policy.IsAhead(position-d.Progress.Cached.Load(), d.Progress.Received(), elapsed)
}

// positionsIn returns how many bytes of order precede the first use of each run.
func positionsIn(order, runs []planner.Run) map[planner.Run]int64 {
	positions := map[planner.Run]int64{}
	for _, run := range runs {
		var before int64
		for _, used := range order {
			if used.Blob == run.Blob && !used.Range.Intersect(run.Range).Empty() {
				break
			}
			before += used.Range.Len()
		}
		positions[run] = before
	}
	return positions
}
