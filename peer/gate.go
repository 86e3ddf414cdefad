package peer

import (
	"context"
	"sync"
	"time"
)

// holdFrames leaves a prefetch stream a fifth of its rate under constant demand, however fast the link is.
const holdFrames = 4

// A gate lets prefetch wait for demand.
type gate struct {
	mu   sync.Mutex
	n    int           // answers to demand in progress
	open chan struct{} // closed when n is 0 again; nil while it is
}

func (g *gate) enter() {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.n++; g.n == 1 {
		g.open = make(chan struct{})
	}
}

func (g *gate) leave() {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.n--; g.n == 0 {
		close(g.open)
		g.open = nil
	}
}

// wait returns when no demand is in progress, or after holdFrames times what the stream's last frame took, but at most
// HoldBack. last is when the stream's previous wait ended.
func (g *gate) wait(ctx context.Context, last *time.Time) {
	defer func() { *last = time.Now() }()
	g.mu.Lock()
	open := g.open
	g.mu.Unlock()
	if open == nil {
		return
	}
	t := time.NewTimer(holdFrames * min(time.Since(*last), HoldBack/holdFrames))
	defer t.Stop()
	select {
	case <-open:
	case <-t.C:
	case <-ctx.Done():
	}
}
