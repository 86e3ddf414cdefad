// Package blob adds shared handles and arrival notifications to the local cache (package store). Writes through a
// Handle wake waiters at once; writes by other processes are found by polling.
package blob

import (
	"errors"
	"io"
	"io/fs"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/internal/memo"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

// verifiedTTL is how long a verified blob is not hashed again for the next job. Reads are checked against the layer
// index in any case.
const verifiedTTL = 24 * time.Hour

// A Cache tracks the open blobs of a store.
type Cache struct {
	Store *store.Store

	written  atomic.Int64
	verified memo.Map[ztoc.BlobRef, bool]

	mu sync.Mutex
	// A digest can be open with several sizes: a manifest with a false size must not keep others from the blob.
	open map[ztoc.Digest][]*Handle
	// closed has the blobs that were closed since the last call of TakeUsed. It is nil before the first.
	closed map[ztoc.BlobRef]bool
}

// NewCache wraps a store.
func NewCache(st *store.Store) *Cache { return &Cache{Store: st, open: map[ztoc.Digest][]*Handle{}} }

// Open returns the shared handle of a blob. The caller closes it.
func (c *Cache) Open(ref ztoc.BlobRef) (*Handle, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, h := range c.open[ref.Digest] {
		if h.Ref == ref {
			h.users++
			return h, nil
		}
	}
	b, err := c.Store.Blob(ref)
	if errors.Is(err, fs.ErrNotExist) && c.Store.Repair() == nil { // the cache was deleted
		b, err = c.Store.Blob(ref)
	}
	if err != nil {
		return nil, err
	}
	h := &Handle{Blob: b, Ref: ref, cache: c, users: 1, watchers: map[*func(ztoc.Range)]bool{}}
	c.open[ref.Digest] = append(c.open[ref.Digest], h)
	return h, nil
}

// Blob implements fetch.Store.
func (c *Cache) Blob(ref ztoc.BlobRef) (fetch.Blob, error) {
	h, err := c.Open(ref)
	if err != nil {
		return nil, err
	}
	return h, nil
}

// TakeUsed returns the blobs that have been open since the last call.
func (c *Cache) TakeUsed() []ztoc.BlobRef {
	c.mu.Lock()
	defer c.mu.Unlock()
	used := slices.Collect(maps.Keys(c.closed))
	c.closed = map[ztoc.BlobRef]bool{}
	for _, handles := range c.open {
		for _, h := range handles {
			used = append(used, h.Ref)
		}
	}
	return used
}

// Find looks up a cached blob by digest. Of several sizes it picks the verified one, or else the fullest.
func (c *Cache) Find(d ztoc.Digest) (ztoc.BlobRef, bool) {
	c.mu.Lock()
	open := slices.Clone(c.open[d])
	c.mu.Unlock()
	for _, h := range open {
		if c.verified.Has(h.Ref) {
			return h.Ref, true
		}
	}
	return c.Store.Find(d)
}

// IsComplete reports whether a blob is fully cached.
func (c *Cache) IsComplete(ref ztoc.BlobRef) bool { return ref.Size > 0 && c.Present(ref) == ref.Size }

// Present returns how many bytes of a blob are cached. It does not create a missing blob.
//
// If a job has the blob open, Present reuses the job's handle. A second open file would look like another process using the blob, and
// Store.MakePlain skips blobs that other processes use.
func (c *Cache) Present(ref ztoc.BlobRef) int64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, h := range c.open[ref.Digest] {
		if h.Ref == ref {
			return h.Present()
		}
	}
	return c.Store.Present(ref)
}

// Written returns the time in which at least one write was in progress, and the bytes written.
func (c *Cache) Written() (time.Duration, int64) {
	return c.Store.Writing(), c.written.Load()
}

// WritingBetween returns the part of a recent period in which at least one write was in progress.
func (c *Cache) WritingBetween(from, until time.Time) time.Duration {
	return c.Store.WritingBetween(from, until)
}

// ReadFile returns up to limit bytes of one of the store's small files.
func (c *Cache) ReadFile(kind store.Kind, key string, limit int64) ([]byte, error) {
	f, err := c.Store.Get(kind, key)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return io.ReadAll(io.LimitReader(f, limit))
}
