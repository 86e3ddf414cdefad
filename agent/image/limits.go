package image

import (
	"fmt"
	"sync"

	"github.com/muster-hpc/muster/agent/image/internal/memlimit"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	// maxEntries bounds the entries of all layers of an image together.
	maxEntries = 16 << 20
	// mergeBytes is the peak memory per entry for merging layers, beyond the decoded entries.
	mergeBytes = 520
	// minHeadroom is always assumed to be available: below it, the estimate is less precise than the heap's own slack.
	minHeadroom = 16 << 20
)

// An entryBudget decides whether the entries of an image's layers can be decoded and merged.
type entryBudget struct {
	mu       sync.Mutex
	headroom memlimit.Headroom // measured on first use, before anything is decoded
}

func (b *entryBudget) available() memlimit.Headroom {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.headroom.Bytes == 0 {
		b.headroom = memlimit.Available()
		b.headroom.Bytes = max(b.headroom.Bytes, minHeadroom)
	}
	return b.headroom
}

// admit returns ztoc.ErrTooLarge if merging views would exceed a limit.
func (b *entryBudget) admit(views []*view) error {
	var entries, need int64
	for _, v := range views {
		entries += int64(v.ztoc.NumEntries())
	}
	if entries > maxEntries {
		return fmt.Errorf("%w: its layers have %d entries; the limit is %d", ztoc.ErrTooLarge, entries, maxEntries)
	}
	free := b.available()
	for _, v := range views {
		need += v.ztoc.EntriesMemory(free.Bytes) + int64(v.ztoc.NumEntries())*mergeBytes
	}
	if need > free.Bytes {
		return fmt.Errorf("%w: listing its %d files takes about %d MiB of memory, but %s leaves %d MiB; allow more memory for the first start",
			ztoc.ErrTooLarge, entries, need>>20, free.Limit, free.Bytes>>20)
	}
	return nil
}

// ample reports whether one of so many layers may be decoded before the others are known.
func (b *entryBudget) ample(z *ztoc.Ztoc, layers int) bool {
	share := b.available().Bytes / int64(4*layers)
	return z.NumEntries() <= maxEntries/layers && z.EntriesMemory(share) <= share
}

// affordableCores reduces the cores that decompress a layer to what free bytes of memory allow. Parallel decompression
// buffers the output of every core and of three more chunks; a single core needs next to nothing.
func affordableCores(cores int, free int64) int {
	const perChunk = 64 << 20 // including garbage
	return int(max(1, min(int64(cores), free/perChunk-3)))
}
