package cluster

import (
	"context"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// EnoughHolders is how many nodes announce one key. The others stay silent, or the few nodes that keep a popular blob's
// list would hear from the whole cluster every minute.
const EnoughHolders = 16

// directory returns nil while no peer is known.
func (n *Node) directory() *peer.Directory {
	if len(n.Members()) < 2 {
		return nil
	}
	return &peer.Directory{Client: n.Client, Self: n.Self(), Table: n.holders, TTL: policy.HolderTTL, Hosts: n.Members}
}

// BlobHolders are the peers that have a blob cached.
type BlobHolders struct {
	Complete []peer.Host
	Partial  []peer.Host // peers that have part of the blob, left over from an unfinished download
}

// maxPartialHolders limits how many peers with a partial copy are tried before the registry. Trying more peers would rarely help, because
// nodes that ran the same job lack mostly the same ranges.
const maxPartialHolders = 3

// Best returns the peers with a complete copy if there are any, and otherwise a few with a partial one.
func (h BlobHolders) Best() []peer.Host {
	if len(h.Complete) > 0 {
		return h.Complete
	}
	return h.Partial[:min(len(h.Partial), maxPartialHolders)]
}

// PartialKey returns the key under which a node announces a partial copy of a blob.
func PartialKey(blob ztoc.Digest) ztoc.Digest { return ztoc.DigestOf([]byte("part of " + blob)) }

// AssumeHolders makes Holders and HoldersOfBlobs return the given peers for every key, without a lookup. It is meant for a node
// that does not take part in gossip and serves only one image.
func (n *Node) AssumeHolders(h BlobHolders) { n.assumed.Store(&h) }

// HoldersOfBlobs is like Holders, but also finds partial copies.
func (n *Node) HoldersOfBlobs(ctx context.Context, blobs []ztoc.Digest) map[ztoc.Digest]BlobHolders {
	keys := slices.Clone(blobs)
	for _, d := range blobs {
		keys = append(keys, PartialKey(d))
	}
	found, all := n.Holders(ctx, keys...), map[ztoc.Digest]BlobHolders{}
	for _, d := range blobs {
		h := BlobHolders{found[d], found[PartialKey(d)]}
		if assumed := n.assumed.Load(); assumed != nil {
			h.Partial = n.Others(assumed.Partial)
		}
		all[d] = h
	}
	return all
}

// Holders returns peers that have announced each key: for a blob's digest, a complete copy. The result is only a hint.
func (n *Node) Holders(ctx context.Context, keys ...ztoc.Digest) map[ztoc.Digest][]peer.Host {
	if assumed := n.assumed.Load(); assumed != nil {
		all := map[ztoc.Digest][]peer.Host{}
		for _, key := range keys {
			all[key] = n.Others(assumed.Complete)
		}
		return all
	}
	d := n.directory()
	if d == nil || len(keys) == 0 {
		return nil
	}
	ctx, cancel := n.WithGrace(ctx, n.Timeouts().Holders())
	defer cancel()
	return d.Find(ctx, keys)
}

// Announce publishes this node's keys periodically, until ctx ends. list also says whether enough other nodes are known
// to be announcing the keys that are new here.
func (n *Node) Announce(ctx context.Context, list func() (keys []ztoc.Digest, crowded bool)) {
	if n.Gossip() == nil {
		return
	}
	n.AwaitMembers(ctx)
	s := schedule{self: n.Name, find: func(keys []ztoc.Digest) map[ztoc.Digest][]peer.Host { return n.Holders(ctx, keys...) }}
	for tick := time.Tick(policy.HolderTTL / 3); ctx.Err() == nil; {
		if d := n.directory(); d != nil {
			keys, crowded := list()
			keys = s.due(keys, crowded, len(n.Members()))
			call, cancel := context.WithTimeout(ctx, n.Timeout)
			if err := d.Announce(call, keys, nil); err != nil && ctx.Err() == nil {
				n.Log.Debug("cannot announce cached blobs", "cause", err)
			}
			cancel()
		}
		n.publishRate()
		select {
		case <-tick:
		case <-n.announce:
		case <-ctx.Done():
		}
	}
}

// AnnounceSoon triggers an announcement of new keys.
func (n *Node) AnnounceSoon() { await.Poke(n.announce) }

// A schedule decides when a node announces each key.
type schedule struct {
	self string
	find func([]ztoc.Digest) map[ztoc.Digest][]peer.Host
	next map[ztoc.Digest]time.Time
}

// due returns the keys to announce now. A node that finds enough holders ahead of it in a key's rendezvous order rests
// for a time that grows with the cluster, so the directory's load does not.
func (s *schedule) due(keys []ztoc.Digest, crowded bool, members int) (due []ztoc.Digest) {
	now, before := time.Now(), s.next
	rest := func() time.Time {
		return now.Add(rand.N(min(policy.MaxHolderRest, time.Duration(members)*2*time.Minute/EnoughHolders)))
	}
	s.next = make(map[ztoc.Digest]time.Time, len(keys))
	for _, key := range slices.Compact(slices.Sorted(slices.Values(keys))) {
		at, known := before[key]
		if !known && crowded {
			at = rest()
		} else if !at.After(now) {
			at, due = now.Add(policy.HolderTTL/6), append(due, key)
		}
		s.next[key] = at
	}
	if members <= EnoughHolders || len(due) == 0 {
		return due
	}
	listed := s.find(due)
	return slices.DeleteFunc(due, func(key ztoc.Digest) bool {
		names := []string{s.self}
		for _, h := range listed[key] {
			names = append(names, h.Name)
		}
		if slices.Contains(peer.Rendezvous("holder "+string(key), names, EnoughHolders), s.self) {
			return false
		}
		s.next[key] = rest()
		return true
	})
}
