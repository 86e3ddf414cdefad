package pullthrough

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"sync"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/internal/panics"
	"github.com/muster-hpc/muster/ztoc"
)

// readAhead is the number of segments in flight for one client.
const readAhead = 4

var errFetched = errors.New("the segment was fetched")

// A response is one client's read of a blob. It implements mirror.Blob.
type response struct {
	*pull
	want     ztoc.Range
	ctx      context.Context
	cancel   context.CancelFunc
	fetches  sync.WaitGroup
	segments map[int64]context.Context // by start; each ends with its fetch, whose result is the cause

	direct io.ReadCloser // bypasses the cache, once that is full or may not be read
	offset int64         // of direct

	begun bool        // ReadAt was called
	audit *rangeAudit // nil if the client reads the whole blob
}

func (b *response) Size() int64 { return b.blob.Ref.Size }

// ReadAt checks access after the bytes have arrived, because another writer may have joined meanwhile.
func (b *response) ReadAt(ctx context.Context, p []byte, off int64) error {
	r := blob.Extent(p, off)
	if err := b.begin(ctx, off); err != nil {
		return err
	}
	if b.audit != nil {
		b.audit.sent.Add(r.Len())
	}
	if b.direct == nil {
		for at := r.Start; at < r.End; at = segmentAt(at).End {
			if err := b.wait(ctx, r.Intersect(segmentAt(at))); errors.Is(err, fetch.ErrNotKept) {
				break
			} else if err != nil {
				return b.s.observe(b.from, err)
			}
		}
		if b.blob.ReadAt(p, off) == nil && b.admit(ctx) == nil {
			return nil
		}
	}
	if b.direct == nil || b.offset != off {
		if b.direct != nil {
			_ = b.direct.Close()
		}
		body, err := b.Blob(b.ctx, b.key.blob, ztoc.Range{Start: off, End: max(r.End, b.want.End)})
		if err != nil {
			return err
		}
		b.direct, b.offset = body, off
	}
	n, err := io.ReadFull(b.direct, p)
	b.offset += int64(n)
	return err
}

// begin acts on the first read, which shows whether the client takes only a part.
func (b *response) begin(ctx context.Context, off int64) error {
	first := !b.begun
	b.begun = true
	if !first || off == 0 && b.want.End == b.Size() {
		return nil
	}
	b.audit = b.s.auditOf(b.blob.Ref)
	return b.verifyIfDue(ctx, b.audit)
}

// wait fetches the segment that contains r and the next ones, and waits for r.
func (b *response) wait(ctx context.Context, r ztoc.Range) error {
	want := ztoc.Range{Start: min(b.want.Start, r.Start), End: max(b.want.End, r.End)}
	for i := range int64(readAhead) {
		segment := segmentAt(r.Start + i*segmentSize)
		if part := segment.Intersect(want); b.segments[segment.Start] == nil && !part.Empty() {
			fetching, finish := context.WithCancelCause(b.ctx)
			b.segments[segment.Start] = fetching
			b.fetches.Go(func() {
				err := panics.Catch(func() error { return b.ensure(fetching, part) })
				finish(cmp.Or(err, errFetched))
			})
		}
	}
	waiting, cancel := context.WithCancelCause(b.segments[segmentAt(r.Start).Start])
	defer cancel(nil)
	defer context.AfterFunc(ctx, func() { cancel(context.Cause(ctx)) })()
	if err := b.blob.Wait(waiting, r); !errors.Is(err, errFetched) {
		return err
	}
	return nil
}

// Judge receives the result of hashing the whole response. A direct read says nothing about the cached bytes.
func (b *response) Judge(valid bool) {
	ref, log := b.blob.Ref, b.s.Node.Log
	switch {
	case !valid:
		log.CorruptBytes.Add(float64(ref.Size))
		log.Audit("wrong-bytes", "image", b.from.Name(), "blob", ref.Digest)
		if err := fmt.Errorf("%s: %w", ref.Digest, ztoc.ErrMismatch); b.direct != nil {
			b.Reject(ref.Digest, b.blob.Whole(), err)
		} else {
			_ = b.chain.Reject(ref, b.blob.Whole(), err)
		}
	case b.direct == nil:
		b.writer.Verified()
		if b.client.Anonymous {
			b.writer.Publish()
		}
		b.s.Node.AnnounceSoon()
	}
}

func (b *response) Close() error {
	b.cancel()
	b.fetches.Wait()
	if b.direct != nil {
		_ = b.direct.Close()
	}
	b.release()
	return nil
}
