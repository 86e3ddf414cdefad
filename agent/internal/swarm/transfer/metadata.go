package transfer

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/ranges"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// metadata obtains the blobs that the job's resolver has generated. No registry has them.
type metadata struct {
	*members
	blobs    []*blob.Handle
	router   *router
	sources  *pieceSources
	resolver string
	rebuild  func(context.Context, ztoc.Digest) ([]byte, error) // see Job.Regenerate
}

// choices lists where to get blob n from off on.
func (m *metadata) choices(ctx context.Context, n int, off int64) []policy.Choice {
	resolver := m.Plan.Host(m.resolver)
	if resolver >= 0 && m.Is(resolver, cluster.Unresponsive) {
		resolver = -1
	}
	return m.router.view(ctx).Metadata(m.Plan.TreeAt(n, off), m.named(m.Plan.Resolvers), resolver)
}

// open opens a range of blob n for the chain.
func (m *metadata) open(ctx context.Context, n int, r ztoc.Range) (io.ReadCloser, error) {
	sources := m.router.sources(m.choices(ctx, n, r.Start), outside{})
	body, err := m.client.Open(ctx, ranges.Request{Digest: m.blobs[n].Ref.Digest, Range: r, Sources: ranges.Fixed(sources...)})
	if err == nil || !m.Plan.IsSeed {
		return body, err
	}
	b, err := m.regenerate(ctx, n, r, err)
	return io.NopCloser(bytes.NewReader(b)), err
}

// regenerate rebuilds a range of metadata that no peer has. A startup profile cannot be rebuilt and is not worth
// waiting for, so zeros take its place; the digest tells them from the real one.
func (m *metadata) regenerate(ctx context.Context, n int, r ztoc.Range, cause error) ([]byte, error) {
	m.log.Warn("regenerating the resolver's metadata", "cause", cause)
	switch b, err := m.rebuild(ctx, m.blobs[n].Ref.Digest); {
	case err == nil && b == nil && m.Plan.IsProfile(n):
		return make([]byte, r.Len()), nil
	case err != nil || int64(len(b)) < r.End:
		return nil, errors.Join(cause, err)
	default:
		return b[r.Start:r.End], nil
	}
}

// content waits for blob n and verifies it. If it arrives corrupt, its senders are excluded and it is fetched whole from
// one node after another.
func (m *metadata) content(ctx context.Context, n int) ([]byte, error) {
	h, d := m.blobs[n], m.blobs[n].Ref.Digest
	if err := h.Wait(ctx, h.Whole()); err != nil {
		return nil, err
	}
	b, err := h.Bytes(h.Whole())
	if err != nil || ztoc.DigestOf(b) == d {
		return b, err
	}
	if m.Plan.IsProfile(n) && bytes.Equal(b, make([]byte, len(b))) {
		return nil, fmt.Errorf("%s of image %s: %w: it was lost with the resolver", d, m.Plan.Spec.Image, peer.ErrNotHere)
	}
	for _, x := range m.Plan.PiecesIn(n, h.Whole()) {
		m.blame(m.sources.source(x), "blob", d)
		m.sources.set(unknownSource, x)
	}
	h.Drop(h.Whole())
	for _, c := range m.choices(ctx, n, 0) {
		switch err := m.readFrom(ctx, []ranges.Source{m.router.source(c, outside{})}, n, b, 0); {
		case err == nil && ztoc.DigestOf(b) == d:
			return b, h.WriteAt(b, 0)
		case ctx.Err() != nil:
			return nil, context.Cause(ctx)
		case err == nil && !m.Plan.IsProfile(n):
			m.blame(c.Index, "blob", d)
		}
	}
	mismatch := fmt.Errorf("%s of image %s: %w", d, m.Plan.Spec.Image, ztoc.ErrMismatch)
	if b, err = m.regenerate(ctx, n, h.Whole(), mismatch); err == nil {
		err = h.WriteAt(b, 0)
	}
	if err != nil || ztoc.DigestOf(b) != d {
		return nil, cmp.Or(err, mismatch)
	}
	return b, nil
}
