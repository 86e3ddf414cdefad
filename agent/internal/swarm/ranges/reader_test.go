package ranges

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net/http"
	"strings"
	"sync"
	"testing"
	"testing/iotest"

	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/progress"
	"github.com/muster-hpc/muster/agent/internal/swarm/telemetry"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

const content = "0123456789"

var errBroken = errors.New("broken")

func newClient() *Client {
	discard := slog.New(slog.DiscardHandler)
	node := &cluster.Node{Options: cluster.Options{Log: telemetry.New("node", discard, discard)}}
	return &Client{Node: node, Health: node.Health.Scope(), Progress: new(progress.Tracker)}
}

// upTo is a source that has content up to end, and fails there with err.
func upTo(name string, end int64, err error) Source {
	return Source{name, func(_ context.Context, _ ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
		if r.Start >= end && err == io.EOF {
			return nil, peer.ErrNotHere
		} else if r.Start >= end {
			return nil, err
		}
		return io.NopCloser(io.MultiReader(strings.NewReader(content[r.Start:end]), iotest.ErrReader(err))), nil
	}}
}

func TestFailover(t *testing.T) {
	registry, good := upTo("", 10, io.EOF), upTo("b", 10, io.EOF)
	empty := Source{"a", func(context.Context, ztoc.Digest, ztoc.Range) (io.ReadCloser, error) { return http.NoBody, nil }}
	for name, tc := range map[string]struct {
		sources, fallback List
		peers, registry   int64
		unresponsive      bool
		err               error
	}{
		"peer has a prefix":   {sources: Fixed(upTo("a", 4, io.EOF), registry), peers: 4, registry: 6},
		"peer breaks off":     {sources: Fixed(upTo("a", 4, errBroken), good, registry), peers: 10, unresponsive: true},
		"peer is down":        {sources: Fixed(upTo("a", 0, errBroken), registry), registry: 10, unresponsive: true},
		"peer is busy":        {sources: Fixed(upTo("a", 0, peer.ErrBusy), registry), registry: 10},
		"registry breaks off": {sources: Fixed(upTo("", 3, errBroken)), fallback: Fixed(good), peers: 7, registry: 3},
		"no fallback":         {sources: Fixed(upTo("", 3, errBroken)), registry: 3, err: errBroken},
		"fallback fails":      {sources: Fixed(upTo("", 0, errBroken)), fallback: Fixed(upTo("a", 0, io.EOF)), err: errBroken},
		"no source":           {sources: Fixed(), err: peer.ErrNotHere},
		"no progress":         {sources: Fixed(empty), err: io.ErrNoProgress},
	} {
		t.Run(name, func(t *testing.T) {
			c, p := newClient(), make([]byte, len(content))
			firstHand, err := c.ReadFull(t.Context(), Request{Range: ztoc.Range{End: 10}, Sources: tc.sources, Fallback: tc.fallback}, p)
			if !errors.Is(err, tc.err) || err == nil && (string(p) != content || firstHand != (tc.peers == 0)) {
				t.Errorf("read %q, first-hand %v: %v", p, firstHand, err)
			}
			if got := c.Progress.State().Bytes; got.Peer != tc.peers || got.Origin != tc.registry {
				t.Errorf("counted %+v", got)
			}
			if got := c.Health.Is("a", cluster.Unresponsive); got != tc.unresponsive {
				t.Errorf("unresponsive: %v", got)
			}
		})
	}
}

// The chain closes a body at any moment of a read. The race detector checks the rest.
func TestCloseDuringRead(t *testing.T) {
	c := newClient()
	for range 1000 {
		body, err := c.Open(t.Context(), Request{Range: ztoc.Range{End: 10}, Sources: Fixed(upTo("", 10, io.EOF))})
		if err != nil {
			t.Fatal(err)
		}
		var wg sync.WaitGroup
		wg.Go(func() { _ = body.Close() })
		if got, err := io.ReadAll(body); err != nil || string(got) != content {
			t.Fatal(got, err)
		}
		wg.Wait()
	}
}
