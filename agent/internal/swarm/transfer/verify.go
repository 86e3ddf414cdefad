package transfer

import (
	"context"
	"fmt"

	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/ztoc"
)

// MaxRepairs is how often a corrupt layer is repaired before staging fails.
const MaxRepairs = 3

// Reasons for excluding a peer.
const (
	sentCorrupt   = "sent corrupt data"
	sentBadHashes = "sent wrong piece hashes"
)

// Verify hashes layer n as it arrives, and repairs it if necessary.
func (s *Session) Verify(ctx context.Context, n int) error {
	h := s.Blobs[n]
	if h.Verified() {
		return nil
	}
	for try := 0; ; try++ {
		switch sum, err := h.Hash(ctx); {
		case err != nil:
			return err
		case sum == h.Ref.Digest:
			s.Access.Verified(n)
			return nil
		case try == MaxRepairs:
			return fmt.Errorf("layer %s: %w: it hashes to %s", h.Ref.Digest, ztoc.ErrMismatch, sum)
		}
		if err := s.Repair(ctx, n); err != nil {
			return err
		}
	}
}

// badSpans checks the spans of layer n that r touches, and lists the missing and corrupt ones. The index is nil if
// nothing could be checked.
func (s *Session) badSpans(n int, r ztoc.Range) (index *ztoc.Ztoc, bad []int) {
	packed := layerindex.In(s.svc.Cache.Store).Get(s.Plan.Descriptor(n), layerindex.Trusted, layerindex.Job(s.Plan.Job))
	z, err := ztoc.Unpack(packed)
	if err != nil || z.BlobSize != s.Blobs[n].Ref.Size { // a peer may have built it
		return nil, nil
	}
	for i := range z.NumSpans() {
		if span := z.Span(i).Blob; !span.Intersect(r).Empty() {
			index = z
			if p, err := s.Blobs[n].Bytes(span); err != nil || !matches(z, i, p) {
				bad = append(bad, i)
			}
		}
	}
	return index, bad
}

func matches(z *ztoc.Ztoc, i int, in []byte) bool {
	return z.Inflate(make([]byte, z.Span(i).Out.Len()), i, in) == nil
}
