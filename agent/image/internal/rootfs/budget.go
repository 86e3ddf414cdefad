package rootfs

import (
	"fmt"
	"sync"
	"unsafe"

	"github.com/muster-hpc/muster/internal/memlimit"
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

// A Budget decides whether the entries of an image's layers can be decoded and merged in the available memory. The zero
// Budget is ready for use.
type Budget struct {
	mu       sync.Mutex
	headroom memlimit.Headroom // measured on first use, before anything is decoded
}

func (b *Budget) available() memlimit.Headroom {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.headroom.Bytes == 0 {
		b.headroom = memlimit.Available()
		b.headroom.Bytes = max(b.headroom.Bytes, minHeadroom)
	}
	return b.headroom
}

// admit returns ztoc.ErrTooLarge if merging layers would exceed a limit.
func (b *Budget) admit(layers []Layer) error {
	var entries, need int64
	for _, l := range layers {
		entries += int64(l.Index.NumEntries()) + listed(l)
	}
	if entries > maxEntries {
		return fmt.Errorf("%w: its layers have %d entries; the limit is %d", ztoc.ErrTooLarge, entries, maxEntries)
	}
	free := b.available()
	for _, l := range layers {
		need += l.Index.EntriesMemory(free.Bytes) + int64(l.Index.NumEntries())*mergeBytes
		need += listed(l) * (int64(unsafe.Sizeof(ztoc.Entry{})) + mergeBytes)
	}
	if need > free.Bytes {
		return fmt.Errorf("%w: listing its %d files takes about %d MiB of memory, but %s leaves %d MiB; allow more memory for the first start",
			ztoc.ErrTooLarge, entries, need>>20, free.Limit, free.Bytes>>20)
	}
	return nil
}

// listed returns the entries of a whole directory for its first layer, and otherwise 0.
func listed(l Layer) int64 {
	if c := l.Content; c.Listing != nil && c.Layer == 0 {
		if listing, err := c.Listing.Decode(); err == nil { // merging reports the error
			return int64(listing.Len())
		}
	}
	return 0
}

// Preload decodes the entries of one of so many layers ahead of Assemble, if that leaves ample memory for the others.
// Assemble reports any error.
func (b *Budget) Preload(l Layer, layers int) {
	share := b.available().Bytes / int64(4*layers)
	if l.Index.NumEntries() <= maxEntries/layers && l.Index.EntriesMemory(share) <= share {
		_, _ = l.entries()
	}
}

// Cores reduces the cores that decompress each of so many concurrent layers to what the memory allows. Parallel
// decompression buffers the output of every core and of three more chunks; a single core needs next to nothing.
func (b *Budget) Cores(cores, layers int) int {
	const perChunk = 64 << 20 // including garbage
	return int(max(1, min(int64(cores), b.available().Bytes/int64(layers)/perChunk-3)))
}
