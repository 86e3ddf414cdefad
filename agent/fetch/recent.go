package fetch

import (
	"sync"

	"github.com/muster-hpc/muster/ztoc"
)

// recentReads remembers a blob's latest reads, to tell scattered readers from sequential ones.
type recentReads struct {
	mu    sync.Mutex
	reads [8]recentRead // ring buffer, because several sequential readers may take turns
	count int
}

type recentRead struct {
	ztoc.Range
	jump bool
}

// add records a read, and reports whether it is a jump: a small read that continues no recent one. A blob's first read is no jump.
func (h *recentReads) add(r ztoc.Range) (jump bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	jump = r.Len() < demandAhead && h.count > 0
	for _, earlier := range h.reads[:min(h.count, len(h.reads))] {
		if earlier.isRepeatedBy(r) {
			return earlier.jump
		}
		jump = jump && !earlier.isContinuedBy(r)
	}
	h.reads[h.count%len(h.reads)] = recentRead{r, jump}
	h.count++
	return jump
}

// isRepeatedBy reports whether r is the same read by another task. Peers request whole blocks.
func (e recentRead) isRepeatedBy(r ztoc.Range) bool {
	return r.Start > e.Start-blockSize && r.End < e.End+blockSize
}

// isContinuedBy reports whether r may come from the same sequential reader. Its reads are concurrent and arrive in any order, but
// its window is still small right after a jump.
func (e recentRead) isContinuedBy(r ztoc.Range) bool {
	gap := max(r.Start-e.End, e.Start-r.End)
	if e.jump {
		return gap <= demandAhead
	}
	return gap <= sequentialAhead
}
