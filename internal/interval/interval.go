// Package interval has set operations on byte ranges.
package interval

import (
	"cmp"
	"slices"
	"sort"

	"github.com/muster-hpc/muster/ztoc"
)

// Union sorts ranges in place, and merges those that touch.
func Union(list []ztoc.Range) (merged []ztoc.Range) {
	slices.SortFunc(list, func(a, b ztoc.Range) int { return cmp.Compare(a.Start, b.Start) })
	for _, r := range list {
		if n := len(merged); n > 0 && r.Start <= merged[n-1].End {
			merged[n-1].End = max(merged[n-1].End, r.End)
		} else {
			merged = append(merged, r)
		}
	}
	return merged
}

// Split divides list into the parts inside and outside of others, which are sorted, disjoint and not empty.
func Split(list, others []ztoc.Range) (in, out []ztoc.Range) {
	for _, r := range list {
		overlapping, gaps := Overlap(r, others, func(o ztoc.Range) ztoc.Range { return o })
		for _, o := range overlapping {
			in = append(in, r.Intersect(o))
		}
		out = append(out, gaps...)
	}
	return in, out
}

// Overlap returns the subslice of items that overlap r, and the parts of r that none of them covers. The items' ranges are
// sorted, disjoint and not empty.
func Overlap[T any](r ztoc.Range, items []T, rangeOf func(T) ztoc.Range) (overlapping []T, gaps []ztoc.Range) {
	from := sort.Search(len(items), func(i int) bool { return rangeOf(items[i]).End > r.Start })
	to := from
	for ; to < len(items); to++ {
		both := r.Intersect(rangeOf(items[to]))
		if both.Empty() {
			break
		}
		if r.Start < both.Start {
			gaps = append(gaps, ztoc.Range{Start: r.Start, End: both.Start})
		}
		r.Start = both.End
	}
	if !r.Empty() {
		gaps = append(gaps, r)
	}
	return items[from:to:to], gaps
}
