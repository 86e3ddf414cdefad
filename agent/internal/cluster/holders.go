package cluster

import (
	"context"
	"time"

	"github.com/muster-hpc/muster/agent/internal/await"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	holderTTL     = 3 * time.Minute        // of an announcement; it is repeated three times as often
	holderTimeout = 500 * time.Millisecond // the most that a look-up may delay a transfer
)

// directory returns nil while no peer is known.
func (n *Node) directory() *peer.Directory {
	if len(n.Members()) < 2 {
		return nil
	}
	return &peer.Directory{Client: n.Client, Self: n.Self(), Table: n.holders, TTL: holderTTL, Hosts: n.Members}
}

// Holders returns peers that have announced a complete copy of each blob. The result is only a hint.
func (n *Node) Holders(ctx context.Context, blobs ...ztoc.Digest) map[ztoc.Digest][]peer.Host {
	d := n.directory()
	if d == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, holderTimeout)
	defer cancel()
	return d.Find(ctx, blobs)
}

// Announce publishes this node's complete blobs periodically, until ctx ends.
func (n *Node) Announce(ctx context.Context, complete func() []ztoc.Digest) {
	for tick := time.Tick(holderTTL / 3); ctx.Err() == nil; {
		if d := n.directory(); d != nil {
			call, cancel := context.WithTimeout(ctx, n.Timeout)
			if err := d.Announce(call, complete(), nil); err != nil && ctx.Err() == nil {
				n.Log.Debug("cannot announce cached blobs", "cause", err)
			}
			cancel()
		}
		select {
		case <-tick:
		case <-n.announce:
		case <-ctx.Done():
		}
	}
}

// AnnounceSoon triggers an announcement, after a blob has become complete.
func (n *Node) AnnounceSoon() { await.Poke(n.announce) }
