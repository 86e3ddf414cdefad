package ranges

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// MaxUrgent is the most bytes that a proxy or a holder is asked for in one on-demand request.
const MaxUrgent = 1 << 20

// chunkSize is the size of one on-demand request; what follows is streamed.
const chunkSize = 256 << 10

// Cached returns a source for what each peer already has. A short request finds out whether it has the first bytes,
// and a stream takes the rest. A peer that refuses streams is read chunk by chunk.
func (c *Client) Cached(hosts ...peer.Host) (sources []Source) {
	for _, h := range hosts {
		sources = append(sources, c.cached(h, c.Node.Client.Read))
	}
	return sources
}

// Known is Cached for a peer that is known to have the data. It asks again while the peer is busy, for example with an
// access check at the registry.
func (c *Client) Known(h peer.Host) Source { return c.cached(h, c.retrying(c.Node.Client.Read)) }

func (c *Client) cached(h peer.Host, read readFunc) Source {
	return Source{h.Name, func(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
		b, err := c.chunk(ctx, h, d, r, read, chunkSize, c.Node.Timeout)
		if err == nil && b.left.Len() > chunkSize {
			b.stream, _ = c.subscribe(ctx, h, (*peer.Stream).Want, d, b.left)
		}
		return b, err
	}}
}

// Holder returns a source that reads from a peer that has cached the blob. For a read that is not urgent, the peer streams the data
// within its background budget, or refuses the request. Urgent reads are exempt from that budget.
func (c *Client) Holder(h peer.Host, urgent bool) Source {
	return Source{h.Name, func(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
		if urgent {
			return c.chunk(ctx, h, d, r, c.retrying(c.Node.Client.Read), MaxUrgent, c.Node.Timeout)
		}
		// A holder in the same job would promise what it has evicted, so first ask whether it still has the range.
		probe, cancel := context.WithTimeout(ctx, c.Node.Timeout)
		defer cancel()
		if err := c.Node.Client.Read(probe, h, c.Hello, d, make([]byte, 1), r.Start); err != nil && !errors.Is(err, peer.ErrBusy) {
			return nil, err
		}
		return c.stream(ctx, h, (*peer.Stream).Want, d, r, false)
	}}
}

// Probe returns a source for the first bytes of what a peer has, which does not wait long for a silent one.
func (c *Client) Probe(h peer.Host) Source {
	read := func(ctx context.Context, h peer.Host, hello peer.Hello, d ztoc.Digest, p []byte, off int64) error {
		ctx, cancel := context.WithTimeout(ctx, c.Node.Timeouts().Probe())
		defer cancel()
		err := c.Node.Client.Read(ctx, h, hello, d, p, off)
		if err != nil && !errors.Is(err, peer.ErrBusy) {
			return peer.ErrNotHere // so short a wait says nothing about its health
		}
		return err
	}
	return Source{h.Name, func(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
		return c.chunk(ctx, h, d, r, c.retrying(read), chunkSize, c.Node.Timeout)
	}}
}

// Proxy returns a source that makes a peer fetch what it lacks.
func (c *Client) Proxy(h peer.Host, timeout time.Duration) Source {
	return Source{h.Name, func(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
		return c.chunk(ctx, h, d, r, c.retrying(c.Node.Client.Bring), MaxUrgent, timeout)
	}}
}

// Stream opens a range that a peer has promised, and waits for its first bytes.
func (c *Client) Stream(ctx context.Context, h peer.Host, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
	return c.stream(ctx, h, (*peer.Stream).Want, d, r, true)
}

// ProxyStream is Stream for a peer that fetches what it lacks. The body is Forwarded.
func (c *Client) ProxyStream(ctx context.Context, h peer.Host, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
	body, err := c.stream(ctx, h, (*peer.Stream).Bring, d, r, true)
	if err != nil {
		return nil, err
	}
	return &forwardedBody{peerBody: body.(*peerBody)}, nil
}

// Forwarded is a body whose sender may itself be waiting for the data.
type Forwarded interface {
	// SendTime returns how long the reader has waited, since the last call, for data that the sender already had.
	SendTime() time.Duration
}

type forwardedBody struct{ *peerBody }

func (b *forwardedBody) SendTime() time.Duration {
	_, total := b.stream.Pace()
	since := total - b.stream.paced
	b.stream.paced = total
	return since
}

func (c *Client) stream(
	ctx context.Context, h peer.Host, want wantFunc, d ztoc.Digest, r ztoc.Range, promised bool,
) (io.ReadCloser, error) {
	s, err := c.subscribe(ctx, h, want, d, r)
	if err != nil {
		return nil, err
	}
	b := &peerBody{stream: s, left: r, promised: promised, early: map[int64][]byte{}}
	if err := b.receive(); err != nil {
		s.release(false)
		if s.reused && errors.Is(err, peer.ErrTruncated) { // it ended while idle
			return c.stream(ctx, h, want, d, r, promised)
		}
		return nil, err
	}
	return b, nil
}

type readFunc func(context.Context, peer.Host, peer.Hello, ztoc.Digest, []byte, int64) error

// retrying repeats a read briefly while the peer is busy. A starved node goes on until the read's timeout.
func (c *Client) retrying(read readFunc) readFunc {
	return func(ctx context.Context, h peer.Host, hello peer.Hello, d ztoc.Digest, p []byte, off int64) (err error) {
		limit := time.Now().Add(c.Node.Timeouts().Busy())
		for pause := range policy.BusyPauses() {
			err = read(ctx, h, hello, d, p, off)
			if !errors.Is(err, peer.ErrBusy) || time.Now().After(limit) && !c.Node.Measured.Starved() || await.Sleep(ctx, pause) != nil {
				break
			}
		}
		return err
	}
}

// chunk reads the start of r, up to limit bytes, with one on-demand request.
func (c *Client) chunk(
	ctx context.Context, h peer.Host, d ztoc.Digest, r ztoc.Range, read readFunc, limit int64, timeout time.Duration,
) (*peerBody, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	n := r.Len()
	if n > limit {
		n = limit - r.Start%limit
	}
	buf := buffers.Get().(*[]byte)
	*buf = slices.Grow((*buf)[:0], int(n))[:n]
	if err := read(ctx, h, c.Hello, d, *buf, r.Start); err != nil {
		buffers.Put(buf)
		return nil, err
	}
	c.Progress.PeerRequests.Add(1)
	return &peerBody{buf: buf, ready: *buf, left: ztoc.Range{Start: r.Start + n, End: r.End}}, nil
}

var buffers = sync.Pool{New: func() any { return new([]byte) }}

// A peerBody delivers a peer's bytes in order.
type peerBody struct {
	ready    []byte           // received and unread; points into buf or the stream's buffer
	buf      *[]byte          // pooled; nil once it has been read
	left     ztoc.Range       // not yet received
	stream   *stream          // nil: ready is all
	promised bool             // wait for gaps, and treat an early end as an error
	early    map[int64][]byte // frames behind a gap, by offset
	gap      int64            // the lowest offset ahead that the peer has reported missing, or 0

	drained, closed atomic.Bool
}

// receive waits for the bytes at left.Start.
func (b *peerBody) receive() error {
	if b.gap > 0 && b.left.Start >= b.gap { // the peer may go on waiting for pieces behind the gap
		return peer.ErrNotHere
	}
	b.ready = b.early[b.left.Start]
	delete(b.early, b.left.Start)
	for last := time.Now(); len(b.ready) == 0; {
		switch e, err := b.stream.pace.Next(b.stream.Stream); {
		case err != nil:
			return err
		case e.Kind == peer.Waiting:
			if time.Since(last) > policy.ForwardTimeout {
				return fmt.Errorf("%s: %w: no data for %v", b.stream.Host(), peer.ErrSlow, policy.ForwardTimeout)
			}
		case e.Want != b.stream.want: // the end of the previous range
		case e.Kind == peer.Bytes && e.Range.Start == b.left.Start:
			b.ready = e.Data
		case e.Kind == peer.Bytes && b.promised:
			b.early[e.Range.Start], last = bytes.Clone(e.Data), time.Now()
		case e.Kind == peer.Missing && !b.promised && e.Ranges[0].Start > b.left.Start: // the bytes before the gap follow
			b.gap = min(cmp.Or(b.gap, b.left.End), e.Ranges[0].Start)
		default:
			return cmp.Or(e.Err, peer.ErrNotHere)
		}
	}
	b.left.Start += int64(len(b.ready))
	return nil
}

func (b *peerBody) Read(p []byte) (int, error) {
	if len(b.ready) == 0 {
		if b.stream == nil || b.left.Empty() {
			return 0, io.EOF
		}
		if err := b.receive(); err != nil && b.promised {
			return 0, err
		} else if err != nil {
			return 0, io.EOF
		}
	}
	n := copy(p, b.ready)
	if b.ready = b.ready[n:]; len(b.ready) == 0 && b.buf != nil {
		buffers.Put(b.buf)
		b.buf = nil
	}
	b.drained.Store(len(b.ready) == 0 && b.left.Empty())
	return n, nil
}

func (b *peerBody) Close() error {
	if b.stream != nil && !b.closed.Swap(true) {
		b.stream.release(b.drained.Load())
	}
	return nil
}
