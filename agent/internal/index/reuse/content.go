package reuse

import (
	"slices"

	"github.com/muster-hpc/muster/internal/interval"
	"github.com/muster-hpc/muster/ztoc"
)

// maxEntriesMemory bounds the decoded entries of a layer that is matched, in bytes.
const maxEntriesMemory = 1 << 30

// fileRanges returns the ranges of a decompressed layer that hold file content, in order. They come from the index's entries,
// as a mount's reads do, because a list of file digests may be incomplete.
func fileRanges(z *ztoc.Ztoc) (_ []ztoc.Range, ok bool) {
	if z.EntriesMemory(maxEntriesMemory) > maxEntriesMemory {
		return nil, false
	}
	entries, err := z.Entries()
	if err != nil {
		return nil, false
	}
	var list []ztoc.Range
	layer := ztoc.Range{End: z.InflatedSize}
	for _, e := range entries {
		if e.Type == ztoc.TypeReg && e.Sparse == nil {
			list = append(list, layer.Intersect(ztoc.Range{Start: e.Offset, End: e.Offset + e.Size}))
		}
		for _, x := range e.Sparse {
			list = append(list, layer.Intersect(ztoc.Range{Start: x.Offset, End: x.Offset + x.Len}))
		}
	}
	return interval.Union(slices.DeleteFunc(list, ztoc.Range.Empty)), true
}

func (l Layer) matchedRanges() (list []ztoc.Range) {
	for _, m := range l.Matches {
		list = append(list, m.Range)
	}
	return list
}
