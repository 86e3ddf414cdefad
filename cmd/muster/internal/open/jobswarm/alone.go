package jobswarm

import (
	"context"
	"time"
)

// briefWait is how long a node looks for others with Options.Brief.
const briefWait = 500 * time.Millisecond

// register is like r.register, but honors Brief.
func (j Options) register(ctx context.Context, r *rendezvous, self registration) (roster, error) {
	if j.Brief && !r.findsCoordinator(ctx, briefWait) && ctx.Err() == nil {
		return roster{}, ErrNoPeers
	}
	return r.register(ctx, self)
}

// findsCoordinator reports whether a coordinator on another node accepts a connection within the given time. Each image has its own
// coordinators, so a connection shows that another node is opening the same image.
func (r *rendezvous) findsCoordinator(ctx context.Context, within time.Duration) bool {
	ctx, cancel := context.WithTimeout(ctx, within)
	defer cancel()
	found := make(chan bool, len(r.coordinators))
	for _, c := range r.coordinators {
		go func() { found <- c.node != r.self && r.accepts(ctx, c) }()
	}
	for range r.coordinators {
		if <-found {
			return true
		}
	}
	return false
}

func (r *rendezvous) accepts(ctx context.Context, c coordinator) bool {
	conn, err := r.connect(ctx, c)
	if err != nil {
		return false
	}
	_ = conn.Close()
	return true
}
