package ranges

import (
	"context"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/agent/internal/swarm/progress"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// A stream is a connection that carries one range after another.
type stream struct {
	*peer.Stream
	pool   *streamPool
	pace   *progress.Pace
	cancel context.CancelFunc
	unbind func() bool // from the current range's context
	want   uint32      // the current range's request
	reused bool
	paced  time.Duration // see forwardedBody
}

type streamPool struct {
	mu   sync.Mutex
	idle map[*stream]*time.Timer
}

func (p *streamPool) take(h peer.Host) *stream {
	p.mu.Lock()
	defer p.mu.Unlock()
	for s, expiry := range p.idle {
		if s.Host() == h && expiry.Stop() {
			delete(p.idle, s)
			s.reused = true
			return s
		}
	}
	return nil
}

// release ends the current range, and keeps the stream if all of it was read.
func (s *stream) release(drained bool) {
	if !s.unbind() || !drained {
		s.close()
		return
	}
	p := s.pool
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.idle == nil {
		p.idle = map[*stream]*time.Timer{}
	}
	p.idle[s] = time.AfterFunc(policy.StreamIdle, func() {
		s.close()
		p.mu.Lock()
		defer p.mu.Unlock()
		delete(p.idle, s)
	})
}

func (s *stream) close() {
	if s.Stream != nil {
		_ = s.Close()
	}
	s.cancel()
}

type wantFunc func(*peer.Stream, ztoc.Digest, []ztoc.Range) (uint32, error)

// subscribe requests a range on an idle stream or a new one.
func (c *Client) subscribe(ctx context.Context, h peer.Host, want wantFunc, d ztoc.Digest, r ztoc.Range) (_ *stream, err error) {
	s := c.streams.take(h)
	if s != nil {
		s.unbind = context.AfterFunc(ctx, s.cancel)
	} else {
		life, cancel := context.WithCancel(context.Background())
		s = &stream{pool: &c.streams, pace: &c.Progress.PeerPace, cancel: cancel, unbind: context.AfterFunc(ctx, cancel)}
		s.Stream, err = c.Node.Client.Open(life, h, c.Hello)
	}
	if err == nil {
		s.want, err = want(s.Stream, d, []ztoc.Range{r})
	}
	if err != nil {
		if s.release(false); s.reused && ctx.Err() == nil {
			return c.subscribe(ctx, h, want, d, r)
		}
		return nil, err
	}
	c.Progress.PeerRequests.Add(1)
	return s, nil
}
