package blob

import (
	"context"
	"errors"
	"io"
	"sync"

	"github.com/muster-hpc/muster/agent/internal/stagecap"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

type paceKey struct{}

// WithPace returns a context under which Reader and all verification call pace before they read n bytes.
func WithPace(ctx context.Context, pace func(ctx context.Context, n int64)) context.Context {
	return context.WithValue(ctx, paceKey{}, pace)
}

func pace(ctx context.Context, n int) {
	if wait, ok := ctx.Value(paceKey{}).(func(context.Context, int64)); ok {
		wait(ctx, int64(n))
	}
	stagecap.Work(n)
}

// Reader reads the blob from the start, waiting for bytes that have not arrived.
func (h *Handle) Reader(ctx context.Context) io.Reader { return &reader{ctx: ctx, h: h} }

type reader struct {
	ctx context.Context
	h   *Handle
	off int64
}

func (r *reader) Read(p []byte) (int, error) {
	if p = p[:min(int64(len(p)), readStep, r.h.Ref.Size-r.off)]; len(p) == 0 {
		return 0, io.EOF
	}
	pace(r.ctx, len(p))
	for next := Extent(p, r.off); ; {
		if err := r.h.Wait(r.ctx, next); err != nil {
			return 0, err
		}
		if r.off/scanStep != next.End/scanStep { // the disk reads on while the caller computes
			if ahead := r.h.Whole().Intersect(ztoc.Range{Start: next.End, End: next.End + 2*scanStep}); r.h.Have(ahead) && !ahead.Empty() {
				r.h.WillNeed(ahead)
			}
		}
		switch err := r.h.ReadAt(p, r.off); {
		case err == nil:
			r.off = next.End
			return len(p), nil
		case !errors.Is(err, store.ErrAbsent): // a disk error: the next reader fetches the range again
			r.h.Drop(next)
			return 0, err
		case r.ctx.Err() != nil:
			return 0, r.ctx.Err()
		}
	}
}

// ReadAt waits for any part of the blob. Indexing a squashfs needs it.
func (r *reader) ReadAt(p []byte, off int64) (int, error) {
	return io.ReadFull(&reader{r.ctx, r.h, off}, p)
}

// Section opens a range, which must be cached by the time it is read.
func (c *Cache) Section(ref ztoc.BlobRef, r ztoc.Range) (io.ReadCloser, error) {
	h, err := c.Open(ref)
	if err != nil {
		return nil, err
	}
	return &section{h, r, sync.OnceValue(h.Close)}, nil
}

type section struct {
	h     *Handle
	left  ztoc.Range
	close func() error
}

func (s *section) Read(p []byte) (int, error) {
	if p = p[:min(int64(len(p)), s.left.Len())]; len(p) == 0 {
		return 0, io.EOF
	}
	if err := s.h.ReadAt(p, s.left.Start); err != nil {
		return 0, err
	}
	s.left.Start += int64(len(p))
	return len(p), nil
}

func (s *section) Close() error { return s.close() }
