package transfer

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/muster-hpc/muster/agent/internal/cluster"
	"github.com/muster-hpc/muster/agent/internal/ranges"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// metadataNodes lists the nodes most likely to have a blob that the resolver generated.
func (s *Session) metadataNodes(n int, off int64) []int {
	return append(s.named(s.Plan.Resolvers), s.upstream(s.Plan.TreeAt(n, off))...)
}

func (s *Session) openMetadata(ctx context.Context, n int, r ztoc.Range) (io.ReadCloser, error) {
	sources := s.cached(s.metadataNodes(n, r.Start)...)
	if i := s.Plan.Host(s.resolver()); i >= 0 && i != s.Plan.Me && !s.Is(i, cluster.Excluded, cluster.Unresponsive) {
		sources = append(sources, s.client.Holder(s.Plan.Nodes[i], true)) // asks again while it is busy
	}
	body, err := s.client.Open(ctx, ranges.Request{Digest: s.Blobs[n].Ref.Digest, Range: r, Sources: ranges.Fixed(sources...)})
	if err == nil || !s.Plan.IsSeed {
		return body, err
	}
	b, err := s.regenerate(ctx, n, r, err)
	return io.NopCloser(bytes.NewReader(b)), err
}

// regenerate rebuilds a range of metadata that no peer has. A startup profile cannot be rebuilt and is not worth
// waiting for, so zeros take its place; the digest tells them from the real one.
func (s *Session) regenerate(ctx context.Context, n int, r ztoc.Range, cause error) ([]byte, error) {
	s.log.Warn("regenerating the resolver's metadata", "cause", cause)
	switch b, err := s.job.Regenerate(ctx, s.Request(), s.Blobs[n].Ref.Digest); {
	case err == nil && b == nil && s.Plan.IsProfile(n):
		return make([]byte, r.Len()), nil
	case err != nil || int64(len(b)) < r.End:
		return nil, errors.Join(cause, err)
	default:
		return b[r.Start:r.End], nil
	}
}

// Metadata waits for a blob that is not a layer and returns its verified content. If it arrives corrupt, its senders
// are excluded and it is fetched whole from one node after another.
func (s *Session) Metadata(ctx context.Context, n int) ([]byte, error) {
	h, d := s.Blobs[n], s.Blobs[n].Ref.Digest
	if err := h.Wait(ctx, h.Whole()); err != nil {
		return nil, err
	}
	b, err := h.Bytes(h.Whole())
	if err != nil || ztoc.DigestOf(b) == d {
		return b, err
	}
	if s.Plan.IsProfile(n) && bytes.Equal(b, make([]byte, len(b))) {
		return nil, fmt.Errorf("%s of image %s: %w: it was lost with the resolver", d, s.Plan.Spec.Image, peer.ErrNotHere)
	}
	for _, x := range s.Plan.PiecesIn(n, h.Whole()) {
		s.blame(s.pieces.source(x), "blob", d)
		s.pieces.set(unknownSource, x)
	}
	h.Drop(h.Whole())
	for _, i := range s.metadataNodes(n, 0) {
		switch err := s.readFrom(ctx, s.cached(i), n, b, 0); {
		case err == nil && ztoc.DigestOf(b) == d:
			return b, h.WriteAt(b, 0)
		case ctx.Err() != nil:
			return nil, context.Cause(ctx)
		case err == nil && !s.Plan.IsProfile(n):
			s.blame(i, "blob", d)
		}
	}
	mismatch := fmt.Errorf("%s of image %s: %w", d, s.Plan.Spec.Image, ztoc.ErrMismatch)
	if b, err = s.regenerate(ctx, n, h.Whole(), mismatch); err == nil {
		err = h.WriteAt(b, 0)
	}
	if err != nil || ztoc.DigestOf(b) != d {
		return nil, cmp.Or(err, mismatch)
	}
	return b, nil
}
