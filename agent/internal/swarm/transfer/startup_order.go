package transfer

import (
	"cmp"
	"iter"
	"slices"
	"sync/atomic"

	"github.com/muster-hpc/muster/planner"
)

// A startupOrder lists the startup working set in the order in which programs read it. A plan has it only by offset, because the order
// follows from the profile and the layer indexes, which arrive while the download is already running. Only seeds need it: a parent sends
// pieces as they become ready.
type startupOrder struct{ ranges atomic.Pointer[[]planner.Run] }

// OrderStartup makes this node fetch the rest of its share of the startup working set in the order of some ranges.
func (s *Session) OrderStartup(ranges []planner.Run) { s.order.ranges.Store(&ranges) }

// arrange yields each run once. As soon as the order is known, it applies to the remaining ones.
func (o *startupOrder) arrange(runs []planner.Run) iter.Seq[planner.Run] {
	return func(yield func(planner.Run) bool) {
		isSorted := false
		for i := range runs {
			if order := o.ranges.Load(); order != nil && !isSorted {
				sortByFirstUse(runs[i:], *order)
				isSorted = true
			}
			if !yield(runs[i]) {
				return
			}
		}
	}
}

func sortByFirstUse(runs, order []planner.Run) {
	firstUse := map[planner.Run]int{}
	for _, run := range runs {
		firstUse[run] = slices.IndexFunc(order, func(used planner.Run) bool { return used.Blob == run.Blob && !used.Range.Intersect(run.Range).Empty() })
		if firstUse[run] < 0 {
			firstUse[run] = len(order)
		}
	}
	slices.SortStableFunc(runs, func(a, b planner.Run) int { return cmp.Compare(firstUse[a], firstUse[b]) })
}
