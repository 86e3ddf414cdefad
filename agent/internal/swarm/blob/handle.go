package blob

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	// PollInterval is how often a watched blob is checked for writes that bypassed its handle: those of other
	// processes, and of the resolver, which may pull small layers.
	PollInterval = 200 * time.Millisecond

	readStep = 256 << 10 // bytes that a sequential reader waits for at once
	scanStep = 8 << 20   // bytes whose presence is looked up at once
)

// A Handle is an open blob, shared by all its users in the agent.
type Handle struct {
	*store.Blob
	Ref ztoc.BlobRef

	cache *Cache
	users int // guarded by cache.mu

	mu       sync.Mutex
	watchers map[*func(ztoc.Range)]bool
	polling  bool
	notified bool  // since the last poll
	present  int64 // bytes at the last poll
}

// Close releases one Open.
func (h *Handle) Close() error {
	c, d := h.cache, h.Ref.Digest
	c.mu.Lock()
	defer c.mu.Unlock()
	if h.users--; h.users > 0 {
		return nil
	}
	if c.open[d] = slices.DeleteFunc(c.open[d], func(o *Handle) bool { return o == h }); len(c.open[d]) == 0 {
		delete(c.open, d)
	}
	if c.closed != nil {
		c.closed[h.Ref] = true
	}
	return h.Blob.Close()
}

// WriteAt stores bytes and notifies watchers.
func (h *Handle) WriteAt(p []byte, off int64) error {
	h.cache.verified.Put(h.Ref, false, 0)
	err := h.Blob.WriteAt(p, off)
	h.cache.written.Add(int64(len(p)))
	h.Notify(Extent(p, off))
	return err
}

// Extent is the range that p covers at off.
func Extent(p []byte, off int64) ztoc.Range { return ztoc.Range{Start: off, End: off + int64(len(p))} }

// MarkVerified records that the blob matched its digest. The next write, by any program, cancels that.
func (h *Handle) MarkVerified() {
	h.MarkUnmodified()
	h.cache.verified.Put(h.Ref, true, verifiedTTL)
}

// Verified reports whether the blob is complete and recently matched its digest.
func (h *Handle) Verified() bool {
	return h.cache.verified.Has(h.Ref) && h.Unmodified() && h.Complete()
}

// Watch calls f for each range that arrives, or will not arrive after all, until stop is called.
func (h *Handle) Watch(f func(ztoc.Range)) (stop func()) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.watchers[&f] = true
	if !h.polling {
		h.polling = true
		time.AfterFunc(PollInterval, h.poll)
	}
	return func() {
		h.mu.Lock()
		defer h.mu.Unlock()
		delete(h.watchers, &f)
	}
}

// poll reports outside writes. It stays quiet while notifications flow, because watchers would recheck every piece.
func (h *Handle) poll() {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.polling = len(h.watchers) > 0; !h.polling {
		return // the blob may be closed
	}
	if h.notified {
		h.notified = false
	} else if present := h.Present(); present != h.present {
		h.present = present
		for f := range h.watchers {
			(*f)(h.Whole())
		}
	}
	time.AfterFunc(PollInterval, h.poll)
}

// Notify makes watchers recheck r.
func (h *Handle) Notify(r ztoc.Range) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.notified = true
	for f := range h.watchers {
		(*f)(r)
	}
}

// Whole is the range of the entire blob.
func (h *Handle) Whole() ztoc.Range { return ztoc.Range{End: h.Ref.Size} }

// Have reports whether all of r is cached.
func (h *Handle) Have(r ztoc.Range) bool { return h.fromGap(r).Empty() }

// Complete reports whether the entire blob is cached.
func (h *Handle) Complete() bool { return h.Have(h.Whole()) }

// fromGap returns r without its cached prefix.
func (h *Handle) fromGap(r ztoc.Range) ztoc.Range {
	for at, end := max(r.Start, 0), min(r.End, h.Ref.Size); at < end; at += scanStep {
		if gaps := h.Missing(ztoc.Range{Start: at, End: min(end, at+scanStep)}); len(gaps) > 0 {
			return ztoc.Range{Start: max(at, gaps[0].Start), End: end}
		}
	}
	return ztoc.Range{}
}

// Wait blocks until all of r is cached.
func (h *Handle) Wait(ctx context.Context, r ztoc.Range) error {
	left := h.fromGap(r)
	if left.Empty() {
		return nil
	}
	arrived := make(chan struct{}, 1)
	defer h.Watch(func(got ztoc.Range) {
		if got.Start < r.End && r.Start < got.End {
			await.Poke(arrived)
		}
	})()
	for {
		if left = h.fromGap(left); left.Empty() {
			if left = h.fromGap(r); left.Empty() { // earlier bytes may have been evicted meanwhile
				return nil
			}
		}
		if err := await.Chan(ctx, arrived); err != nil {
			return err
		}
	}
}

// Bytes returns a cached range.
func (h *Handle) Bytes(r ztoc.Range) ([]byte, error) {
	p := make([]byte, r.Len())
	return p, h.ReadAt(p, r.Start)
}
