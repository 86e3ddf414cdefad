package authz

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/panics"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	sampleSize = 256
	// fullChallenge is the number of samples for a registry that is not known to have the blob. Parts of a private
	// blob may also occur in public ones.
	fullChallenge = 8
)

// errIncomplete postpones a challenge: samples of a partial blob prove too little.
var errIncomplete = errors.New("still incomplete")

// Refused reports whether a failed access check is the registry's decision. Anything else, such as an outage or a
// timeout, says nothing about the user's access and must not be reported or remembered as a denial.
func Refused(err error) bool {
	decisions := []error{ztoc.ErrMismatch, origin.ErrUnauthorized, origin.ErrNotFound, origin.ErrDigest}
	return slices.ContainsFunc(decisions, func(decision error) bool { return errors.Is(err, decision) })
}

// denies reports whether a peer is denied after a failed challenge.
func denies(err error) bool { return Refused(err) || errors.Is(err, errIncomplete) }

// ForPeer converts a failed access check into the answer for a peer, which then tries its other sources.
func ForPeer(err error) error {
	if denies(err) {
		return fmt.Errorf("%w: %w", peer.ErrDenied, err)
	}
	return fmt.Errorf("%w: cannot check access now: %v", peer.ErrNotHere, err)
}

// challenge compares random samples of the cached bytes with what a registry returns.
func (z *Authorizer) challenge(ctx context.Context, h *blob.Handle, registry string, from fetch.Origin) error {
	samples := 1
	if !z.sources.has(h.Ref, registry) {
		if samples = fullChallenge; !h.Complete() || z.sources.has(h.Ref, mixed) {
			return fmt.Errorf("%w: %s is from another registry and %w", peer.ErrDenied, h.Ref.Digest, errIncomplete)
		}
	}
	g, ctx := panics.WithContext(ctx)
	for range samples {
		g.Go(func() error { return compareSample(ctx, h, from) })
	}
	if err := g.Wait(); err != nil {
		return fmt.Errorf("registry %s failed to return samples of %s: %w", registry, h.Ref.Digest, err)
	}
	if samples == fullChallenge {
		z.sources.add(h.Ref, registry)
		z.Flush()
	}
	return nil
}

// compareSample uses the hardest to guess of four candidates: an uncompressed layer may be mostly zeros.
func compareSample(ctx context.Context, h *blob.Handle, from fetch.Origin) error {
	var r ztoc.Range
	var ours []byte
	most := 0
	for range 4 {
		at := randomSample(h)
		p, err := h.Bytes(at)
		if err != nil {
			return err
		}
		if distinct := len(slices.Compact(slices.Sorted(slices.Values(p)))); distinct > most {
			r, ours, most = at, p, distinct
		}
	}
	theirs, err := ReadSample(ctx, from, h.Ref.Digest, r)
	if err == nil && !bytes.Equal(ours, theirs) {
		err = fmt.Errorf("layer %s %v: %w", h.Ref.Digest, r, ztoc.ErrMismatch)
	}
	return err
}

// ReadSample reads a registry's response to a challenge.
func ReadSample(ctx context.Context, from fetch.Origin, d ztoc.Digest, r ztoc.Range) ([]byte, error) {
	body, err := from.Blob(ctx, d, r)
	if err != nil {
		return nil, err
	}
	defer body.Close()
	p := make([]byte, r.Len())
	_, err = io.ReadFull(body, p)
	return p, err
}

// randomSample picks a cached range, if there is one.
func randomSample(h *blob.Handle) ztoc.Range {
	gaps, present := h.Missing(h.Whole()), h.Ref.Size
	for _, gap := range gaps {
		present -= gap.Len()
	}
	at := rand.Int64N(max(1, present))
	for _, gap := range gaps {
		if at >= gap.Start {
			at += gap.Len()
		}
	}
	at = min(at-at%sampleSize, max(0, h.Ref.Size-sampleSize))
	return ztoc.Range{Start: at, End: min(at+sampleSize, h.Ref.Size)}
}
