package ranges

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"io"
	"sync"
	"time"

	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	chunkSize    = 256 << 10        // of one on-demand request; what follows is streamed
	stallTimeout = 10 * time.Second // for a stream whose sender is itself waiting for data
)

// Cached returns a source for what each peer already has. A short request finds out whether it has the first bytes,
// and a stream takes the rest. A peer that refuses streams is read chunk by chunk.
func (c *Client) Cached(hosts ...peer.Host) (sources []Source) {
	for _, h := range hosts {
		open := func(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
			b, err := c.chunk(ctx, h, d, r, false, c.Node.Timeout)
			if err == nil && b.left.Len() > chunkSize {
				b.stream, _ = c.subscribe(ctx, h, d, b.left)
			}
			return b, err
		}
		sources = append(sources, Source{h.Name, open})
	}
	return sources
}

// Proxy returns a source that makes a peer fetch what it lacks from the registry.
func (c *Client) Proxy(h peer.Host, timeout time.Duration) Source {
	return Source{h.Name, func(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
		return c.chunk(ctx, h, d, r, true, timeout)
	}}
}

// Stream opens a range that a peer has promised, and waits for its first bytes.
func (c *Client) Stream(ctx context.Context, h peer.Host, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
	s, err := c.subscribe(ctx, h, d, r)
	if err != nil {
		return nil, err
	}
	b := &peerBody{stream: s, left: r, promised: true, early: map[int64][]byte{}}
	if err := b.receive(); err != nil {
		_ = s.Close()
		return nil, err
	}
	return b, nil
}

func (c *Client) chunk(
	ctx context.Context, h peer.Host, d ztoc.Digest, r ztoc.Range, proxy bool, timeout time.Duration,
) (*peerBody, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	n, read := r.Len(), c.Node.Client.Read
	if n > chunkSize {
		n = chunkSize - r.Start%chunkSize
	}
	if proxy {
		read = c.Node.Client.Bring
	}
	buf := buffers.Get().(*[chunkSize]byte)
	if err := read(ctx, h, c.Hello, d, buf[:n], r.Start); err != nil {
		buffers.Put(buf)
		return nil, err
	}
	c.Progress.PeerRequests.Add(1)
	return &peerBody{buf: buf, ready: buf[:n], left: ztoc.Range{Start: r.Start + n, End: r.End}}, nil
}

var buffers = sync.Pool{New: func() any { return new([chunkSize]byte) }}

func (c *Client) subscribe(ctx context.Context, h peer.Host, d ztoc.Digest, r ztoc.Range) (*peer.Stream, error) {
	s, err := c.Node.Client.Open(ctx, h, c.Hello)
	if err != nil {
		return nil, err
	}
	if _, err := s.Want(d, []ztoc.Range{r}); err != nil {
		_ = s.Close()
		return nil, err
	}
	c.Progress.PeerRequests.Add(1)
	return s, nil
}

// A peerBody delivers a peer's bytes in order.
type peerBody struct {
	ready    []byte           // received and unread; points into buf or the stream's buffer
	buf      *[chunkSize]byte // pooled; nil once it has been read
	left     ztoc.Range       // not yet received
	stream   *peer.Stream     // nil: ready is all
	promised bool             // wait for gaps, and treat an early end as an error
	early    map[int64][]byte // frames behind a gap, by offset
}

// receive waits for the bytes at left.Start.
func (b *peerBody) receive() error {
	b.ready = b.early[b.left.Start]
	delete(b.early, b.left.Start)
	for last := time.Now(); len(b.ready) == 0; {
		switch e, err := b.stream.Next(); {
		case err != nil:
			return err
		case e.Kind == peer.Waiting:
			if time.Since(last) > stallTimeout {
				return fmt.Errorf("%s: %w: no data for %v", b.stream.Host(), peer.ErrSlow, stallTimeout)
			}
		case e.Kind == peer.Bytes && e.Range.Start == b.left.Start:
			b.ready = e.Data
		case e.Kind == peer.Bytes && b.promised:
			b.early[e.Range.Start], last = bytes.Clone(e.Data), time.Now()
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
	return n, nil
}

func (b *peerBody) Close() error {
	if b.stream == nil {
		return nil
	}
	return b.stream.Close()
}
