package cluster

import (
	"cmp"
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/internal/await"
	"github.com/muster-hpc/muster/peer"
)

// Ask makes an RPC and repeats it while the peer is busy, within the RPC's timeout. Use it where no other peer will do.
func Ask[Q, A any](ctx context.Context, n *Node, to peer.Host, rpc peer.Question[Q, A], q Q) (A, error) {
	ctx, cancel := context.WithTimeout(ctx, cmp.Or(rpc.Timeout, 10*n.Timeout))
	defer cancel()
	to, unknown := n.dialable(ctx, to)
	if unknown != nil {
		return *new(A), unknown
	}
	for pause := 10 * time.Millisecond; ; pause = min(2*pause, time.Second) {
		a, err := peer.Ask(ctx, n.Client, to, rpc, q)
		if !errors.Is(err, peer.ErrBusy) || await.Sleep(ctx, pause/2+rand.N(pause)) != nil {
			return a, err
		}
	}
}

// pingRPC has no handler: agents of every version reject it at once, however busy they are.
var pingRPC = peer.Question[struct{}, struct{}]{Name: "Ping", Timeout: time.Minute}

const (
	graceRounds = 4 // of its own round trips, which a node adds to a timeout in Grace
	pingTimeout = 15 * time.Second
)

func (n *Node) ping(ctx context.Context, h peer.Host) bool {
	ctx, cancel := context.WithTimeout(ctx, pingTimeout)
	defer cancel()
	_, err := Ask(ctx, n, h, pingRPC, struct{}{})
	return errors.Is(err, peer.ErrUnknown)
}

// Grace waits for d, and longer if this node is starved of CPU: a peer's silence may then be this node's own fault.
// Timers do not show that, because they fire on time while network events queue up, so the node pings itself.
func (n *Node) Grace(ctx context.Context, d time.Duration) error {
	for range graceRounds {
		if err := await.Sleep(ctx, d/graceRounds); err != nil {
			return err
		}
		n.ping(ctx, n.Self())
	}
	return context.Cause(ctx)
}

// Responds reports whether a peer's agent answers within the Grace of a timeout.
func (n *Node) Responds(ctx context.Context, h peer.Host, timeout time.Duration) bool {
	ctx, cancel := context.WithCancel(ctx)
	var grace sync.WaitGroup
	defer grace.Wait()
	defer cancel()
	grace.Go(func() { _ = n.Grace(ctx, timeout); cancel() })
	return n.ping(ctx, h)
}
