package fetch

import (
	"fmt"
	"time"

	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/ztoc"
)

// rejectLimit is the number of corrupt responses for one range at which Reject returns an error.
const rejectLimit = 3

// A reject records the verification failures of one range. It is guarded by Chain.mu.
type reject struct {
	count int
	fresh bool // part of the range has been refetched since the last Reject
	last  time.Time
}

// Reject drops r from the store after a digest mismatch. The next read fetches it again, from another source if the
// origin has one. After the third corrupt response for the same range, Reject returns an error that wraps ErrWrong and
// cause, and the caller should give up.
//
// Several readers may have received the same corrupt data. Only the first of their calls counts.
func (c *Chain) Reject(ref ztoc.BlobRef, r ztoc.Range, cause error) error {
	b, err := c.blob(ref, r)
	if err != nil {
		return err
	}
	if o, ok := c.o.Origin.(Rejecter); ok {
		o.Reject(ref.Digest, r, cause) // before Drop, because an agent inspects the data in the store
	}
	st := b.cache.get()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.stats.Rejected++
	for _, f := range b.requests {
		if f.base < r.End && r.Start < f.pos { // the request may be storing this range right now
			f.rejected = append(f.rejected, r)
		}
	}
	if st != nil { // under the lock, because a request that has just stored the range no longer records it as rejected
		st.Drop(r)
	}
	if b.rejects == nil {
		b.rejects = map[ztoc.Range]*reject{}
	}
	j := b.rejects[r]
	if j == nil || j.count >= rejectLimit && time.Since(j.last) > policy.RejectTTL {
		if len(b.rejects) >= 4096 { // bounds memory if the whole blob is corrupt
			b.rejects = map[ztoc.Range]*reject{}
		}
		j = &reject{fresh: true}
		b.rejects[r] = j
	}
	j.last = time.Now()
	if j.fresh {
		j.count++
		j.fresh = false
	}
	if j.count >= rejectLimit {
		return fmt.Errorf("%w: blob %s %v, %d times: %w", ErrWrong, ref.Digest, r, j.count, cause)
	}
	return nil
}

// refetched records that r has been received from the origin.
func (b *blob) refetched(r ztoc.Range) {
	for k, j := range b.rejects {
		if k.Start < r.End && r.Start < k.End {
			j.fresh = true
		}
	}
}
