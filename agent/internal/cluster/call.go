package cluster

import (
	"cmp"
	"context"
	"errors"
	"math/rand/v2"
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

// Responds reports whether a peer's agent answers within the short timeout.
func (n *Node) Responds(ctx context.Context, h peer.Host) bool {
	_, err := Call(ctx, n, h, pingRPC, struct{}{})
	return errors.Is(err, peer.ErrUnknown)
}
