package pullthrough

import (
	"context"
	"crypto/sha256"
	"sync/atomic"

	"github.com/muster-hpc/muster/agent/internal/memo"
	"github.com/muster-hpc/muster/ztoc"
)

// hashStep is how many bytes of a cached blob are hashed at once.
const hashStep = 1 << 20

// A rangeAudit decides when a blob that clients read in parts is hashed. The mirror hashes only what it sends whole, so
// without that a damaged copy would be served until it is evicted.
//
// A complete blob is hashed before a part is sent if it was written to since it was last verified. A disk can corrupt it
// without a write, so it is also hashed whenever the parts sent add up to its size, which costs what whole reads would.
type rangeAudit struct {
	sent     atomic.Int64  // bytes since the last hash
	turn     chan struct{} // holds a value while one response decides and hashes; guards unmarked
	unmarked bool          // the cache could not record the last success, so only sent counts
}

func (s *Source) auditOf(ref ztoc.BlobRef) *rangeAudit {
	s.mu.Lock()
	defer s.mu.Unlock()
	a, ok := s.audits.Get(ref)
	if !ok {
		a = &rangeAudit{turn: make(chan struct{}, 1)}
		s.audits.Put(ref, a, memo.Forever)
	}
	return a
}

// verifyIfDue hashes the cached blob if its audit calls for that, and drops it if it is damaged.
func (b *response) verifyIfDue(ctx context.Context, a *rangeAudit) error {
	select {
	case a.turn <- struct{}{}:
		defer func() { <-a.turn }()
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	due := a.sent.Load() >= b.Size() || !a.unmarked && !b.blob.Verified()
	if !due || !b.blob.Complete() {
		return nil
	}
	got, ok := b.hashCached()
	if !ok {
		return nil // the read fetches what is missing
	}
	valid := got == b.blob.Ref.Digest
	b.Judge(valid)
	a.sent.Store(0)
	a.unmarked = valid && !b.blob.Verified()
	return nil
}

// hashCached goes on if the client leaves, so that its next attempt need not wait again. It reports false if the blob was
// evicted meanwhile, or the agent is stopping.
func (b *response) hashCached() (_ ztoc.Digest, ok bool) {
	sum, buf := sha256.New(), make([]byte, min(hashStep, b.Size()))
	for off := int64(0); off < b.Size(); off += hashStep {
		p := buf[:min(hashStep, b.Size()-off)]
		if b.s.ctx.Err() != nil || b.blob.ReadAt(p, off) != nil {
			return "", false
		}
		sum.Write(p)
	}
	return ztoc.DigestFromSum([sha256.Size]byte(sum.Sum(nil))), true
}
