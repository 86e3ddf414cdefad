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
	"github.com/muster-hpc/muster/ztoc"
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
		var missing []planner.Run  // the order, from its first range that is not cached
		var requested, front int64 // front is that range's position
		for began := time.Now(); len(runs) > 0; {
			if order := d.order.ranges.Load(); order != nil && positions == nil {
				missing = *order
				runs, positions = splitByUse(*order, runs)
				slices.SortStableFunc(runs, func(a, b planner.Run) int { return cmp.Compare(positions[a], positions[b]) })
			}
			for len(missing) > 0 && d.blobs[missing[0].Blob].Have(missing[0].Range) {
				front, missing = front+missing[0].Range.Len(), missing[1:]
			}
			lead := positions[runs[0]] - front
			if positions == nil {
				lead = requested*int64(len(d.Plan.Seeds())) - d.Progress.Received() - d.Progress.Cached.Load()
			}
			if d.isAhead(lead, time.Since(began)) {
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

// isAhead reports whether a request so many bytes beyond the first missing range would take the link from the seed that has that range.
func (d *download) isAhead(lead int64, elapsed time.Duration) bool {
	hasOtherSeeds := len(d.Plan.Seeds()) > 1 && !d.selected.alone && !d.selected.partial
	isStarting := d.router.request().Ready == control.Mounted && !d.warm.Load() && d.ctx.Err() == nil
	return hasOtherSeeds && isStarting && policy.IsAhead(lead, d.Progress.Received(), elapsed)
}

// splitByUse cuts runs where one piece is needed long before the next. It also returns how many bytes of order precede each part's first use.
func splitByUse(order, runs []planner.Run) (parts []planner.Run, positions map[planner.Run]int64) {
	type piece struct {
		blob   int
		number int64
	}
	firstUse := map[piece]int64{}
	var total int64
	for _, used := range order {
		for n := used.Range.Start / ztoc.PieceSize; n*ztoc.PieceSize < used.Range.End; n++ {
			if _, isListed := firstUse[piece{used.Blob, n}]; !isListed {
				firstUse[piece{used.Blob, n}] = total
			}
		}
		total += used.Range.Len()
	}
	positionOf := func(blob int, offset int64) int64 {
		if position, isUsed := firstUse[piece{blob, offset / ztoc.PieceSize}]; isUsed {
			return position
		}
		return total
	}
	positions = map[planner.Run]int64{}
	for _, run := range runs {
		position := positionOf(run.Blob, run.Range.Start)
		for at := (run.Range.Start/ztoc.PieceSize + 1) * ztoc.PieceSize; at < run.Range.End; at += ztoc.PieceSize {
			next := positionOf(run.Blob, at)
			if max(position, next) < min(position, next)*3/2+planner.DefaultRun {
				position = min(position, next)
				continue
			}
			part := planner.Run{Blob: run.Blob, Range: ztoc.Range{Start: run.Range.Start, End: at}}
			parts, positions[part] = append(parts, part), position
			run.Range.Start, position = at, next
		}
		parts, positions[run] = append(parts, run), position
	}
	return parts, positions
}
