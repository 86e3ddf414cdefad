package cluster

import (
	"cmp"
	"context"
	"errors"
	"math/rand/v2"
	"time"

	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
)

// Ask makes an RPC and repeats it while the peer is busy, within the RPC's timeout. Use it where no other peer will do.
func Ask[Q, A any](ctx context.Context, n *Node, to peer.Host, rpc peer.Question[Q, A], q Q) (a A, err error) {
	ctx, cancel := context.WithTimeout(ctx, cmp.Or(rpc.Timeout, 10*n.Timeout))
	defer cancel()
	to, unknown := n.dialable(ctx, to)
	if unknown != nil {
		return a, unknown
	}
	for pause := range policy.BusyPauses() {
		a, err = peer.Ask(ctx, n.Client, to, rpc, q)
		if !errors.Is(err, peer.ErrBusy) || await.Sleep(ctx, pause/2+rand.N(pause)) != nil {
			break
		}
	}
	return a, err
}

// pingRPC has no handler: agents of every version reject it at once, however busy they are.
var pingRPC = peer.Question[struct{}, struct{}]{Name: "Ping", Timeout: time.Minute}

// Grace waits for d, and longer while this node is starved: a peer's silence may then be this node's own fault.
func (n *Node) Grace(ctx context.Context, d time.Duration) error {
	limit := time.Now().Add(d + policy.MaxGrace)
	for {
		starved, err := n.Measured.Sleep(ctx, d)
		if err != nil || !starved || time.Now().After(limit) {
			return err
		}
		d = planner.LookEvery
	}
}

// WithGrace is like context.WithTimeout, but extends the timeout while this node is starved of CPU, up to policy.MaxStretch times its
// length. Use it for peer lookups that fall back to the registry, because the fallback would add load to an overloaded node.
//
// After a timeout, context.Cause returns context.DeadlineExceeded, but the context's Err method may return context.Canceled.
func (n *Node) WithGrace(ctx context.Context, timeout time.Duration) (context.Context, context.CancelFunc) {
	limited, cancel := context.WithTimeout(ctx, policy.MaxStretch*timeout)
	return n.endAfterGrace(limited, timeout, context.DeadlineExceeded), cancel
}

// endAfterGrace returns a context that is canceled with the given cause when Grace returns. Cancel parent to release the context.
func (n *Node) endAfterGrace(parent context.Context, timeout time.Duration, cause error) context.Context {
	ctx, cancel := context.WithCancelCause(parent)
	go func() { cancel(cmp.Or(n.Grace(ctx, timeout), cause)) }()
	return ctx
}

// AskWithin is like Ask, but gives up after the timeout. The timeout is extended while this node is starved (see Node.Grace).
func AskWithin[Q, A any](ctx context.Context, n *Node, to peer.Host, rpc peer.Question[Q, A], q Q, timeout time.Duration) (A, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	return Ask(n.endAfterGrace(ctx, timeout, context.Canceled), n, to, rpc, q)
}

// Responds reports whether a peer's agent answers within the timeout, which Node.Grace may extend.
func (n *Node) Responds(ctx context.Context, h peer.Host, timeout time.Duration) bool {
	_, err := AskWithin(ctx, n, h, pingRPC, struct{}{}, timeout)
	return errors.Is(err, peer.ErrUnknown)
}
