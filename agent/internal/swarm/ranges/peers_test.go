package ranges

import (
	"bytes"
	"errors"
	"io"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/nodetest"
	"github.com/muster-hpc/muster/agent/internal/swarm/progress"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/peer/peertest"
	"github.com/muster-hpc/muster/ztoc"
)

// The clock is fake, because a peer that is delayed for a moment answers an on-demand request with ErrBusy.
func TestReadFromPeers(t *testing.T) { synctest.Test(t, readFromPeers) }

func readFromPeers(t *testing.T) {
	data := make([]byte, MaxUrgent+2*chunkSize)
	_, _ = rand.NewChaCha8([32]byte{}).Read(data)
	ref := ztoc.BlobRef{Digest: ztoc.DigestOf(data), Size: int64(len(data))}
	var c *Client
	hosts := nodetest.Start(t, peer.NewMemory(), func(n *nodetest.Node) {
		switch n.Name {
		case "reader":
			c = &Client{Node: n.Node, Health: n.Health.Scope(), Progress: new(progress.Tracker)}
		case "denying", "holder":
			n.Hold("registry.example", data, n.Name == "holder")
		}
	}, "reader", "empty", "denying", "holder")[1:]

	for name, tc := range map[string]struct {
		source   func(peer.Host) Source
		requests int64
	}{
		"cached": {func(h peer.Host) Source { return c.Cached(h)[0] }, 2}, // a chunk and a stream
		"known":  {c.Known, 2},
		"holder": {func(h peer.Host) Source { return c.Holder(h, false) }, 1},
		"urgent": {func(h peer.Host) Source { return c.Holder(h, true) }, 2},
		"proxy":  {func(h peer.Host) Source { return c.Proxy(h, time.Minute) }, 2},
	} {
		c.Progress = new(progress.Tracker)
		r := ztoc.Range{Start: 7, End: ref.Size - 5}
		p := make([]byte, r.Len())
		q := Request{Digest: ref.Digest, Range: r, Sources: Fixed(tc.source(hosts[0]), tc.source(hosts[1]), tc.source(hosts[2]))}
		if _, err := c.ReadFull(t.Context(), q, p); err != nil || !bytes.Equal(p, data[r.Start:r.End]) {
			t.Fatalf("%s: wrong bytes, or %v", name, err)
		}
		if got := c.Progress.State().Bytes; got.Peer != r.Len() || got.PeerRequests != tc.requests {
			t.Errorf("%s: counted %+v", name, got)
		}
		for _, h := range hosts {
			if c.Health.Is(h.Name, cluster.Unresponsive) {
				t.Errorf("%s: %s answered, but is marked as unresponsive", name, h.Name)
			}
		}
	}

	if got, err := c.Blob(t.Context(), ref, ref.Size, hosts...); err != nil || !bytes.Equal(got, data) {
		t.Errorf("whole blob: wrong bytes, or %v", err)
	}
	if _, err := c.Blob(t.Context(), ref, ref.Size-1, hosts...); err == nil {
		t.Error("the limit is ignored")
	}
	if _, err := c.Blob(t.Context(), ztoc.BlobRef{Digest: ref.Digest, Size: 10}, ref.Size, hosts...); !errors.Is(err, peer.ErrWrong) {
		t.Errorf("with a wrong size: %v", err)
	}
	if _, err := c.Blob(t.Context(), ref, ref.Size, hosts[:2]...); !errors.Is(err, ErrNoSource) {
		t.Errorf("without the holder: %v", err)
	}
}

// The peer has the first 2 MiB, lacks the third, and has promised the fourth.
func TestReadEndsAtOnceAtAPeersGap(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const mib = 1 << 20
		data, shelf := make([]byte, 4*mib), new(peertest.Shelf)
		_, _ = rand.NewChaCha8([32]byte{}).Read(data)
		digest := ztoc.DigestOf(data)
		shelf.Write(digest, 0, data[:2*mib])
		shelf.Promise(digest, func(_ peer.Asker, r ztoc.Range) bool { return r.Start >= 3*mib })
		var c *Client
		holder := nodetest.Start(t, peer.NewMemory(), func(n *nodetest.Node) {
			n.Source = shelf
			if n.Name == "reader" {
				c = &Client{Node: n.Node, Health: n.Health.Scope(), Progress: new(progress.Tracker)}
			}
		}, "reader", "holder")[1]
		c.Hello.Priority = ztoc.Prefetch // only such streams wait for promised pieces

		for name, source := range map[string]Source{"known": c.Known(holder), "holder": c.Holder(holder, false)} {
			began := time.Now()
			body, err := source.Open(t.Context(), digest, ztoc.Range{End: 4 * mib})
			nodetest.Check(t, err)
			got, err := io.ReadAll(body)
			nodetest.Check(t, errors.Join(err, body.Close()))
			if !bytes.Equal(got, data[:2*mib]) || time.Since(began) > time.Second {
				t.Errorf("%s: %d bytes after %v", name, len(got), time.Since(began))
			}
		}
	})
}
