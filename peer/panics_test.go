package peer_test

import (
	"bytes"
	"context"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/peer/peertest"
	"github.com/muster-hpc/muster/ztoc"
)

func TestPanicInHandlerFailsOnlyItsRequest(t *testing.T) {
	m, echo := peer.NewMemory(), peer.Question[[]byte, []byte]{Name: "Echo", MaxAsk: 16, MaxAnswer: 16}
	_, host := peertest.Serve(t, m.Host("a"), "a", "a:1", nil, peer.ServerOptions{}, func(s *peer.Server) {
		peer.Handle(s, echo, func(_ context.Context, _ string, b []byte) ([]byte, error) { return []byte{b[0]}, nil })
	})
	c := peertest.Client(t, m.Host("b"), peer.ClientOptions{})
	if _, err := peer.Ask(t.Context(), c, host, echo, nil); err == nil || !strings.Contains(err.Error(), "internal error") {
		t.Errorf("the request that panics: %v", err)
	}
	if got, err := peer.Ask(t.Context(), c, host, echo, []byte("x")); err != nil || string(got) != "x" {
		t.Errorf("the next request: %q, %v", got, err)
	}
}

// A panickingSource panics at the site that a request names as its plan.
type panickingSource struct{ peer.Source }

func (s panickingSource) Open(ctx context.Context, from peer.Asker, d ztoc.Digest) (peer.Blob, error) {
	if from.Hello.Plan == "open" {
		panic("on purpose")
	}
	b, err := s.Source.Open(ctx, from, d)
	return panickingBlob{b, from.Hello.Plan}, err
}

type panickingBlob struct {
	peer.Blob
	site string
}

func (b panickingBlob) ReadAt(p []byte, off int64) error {
	if b.site == "read" {
		panic("on purpose")
	}
	return b.Blob.ReadAt(p, off)
}

// The clock is fake, because a server that is delayed for a moment answers an on-demand request with ErrBusy.
func TestPanicInSourceFailsOnlyItsStream(t *testing.T) { synctest.Test(t, panicInSource) }

func panicInSource(t *testing.T) {
	m, content, shelf := peer.NewMemory(), peertest.Content(1, 1000), new(peertest.Shelf)
	d := shelf.Put(content)
	_, host := peertest.Serve(t, m.Host("a"), "a", "a:1", panickingSource{shelf}, peer.ServerOptions{})
	c := peertest.Client(t, m.Host("b"), peer.ClientOptions{})
	for _, site := range []string{"open", "read", "none"} {
		s, err := c.Open(t.Context(), host, peer.Hello{Plan: site, Priority: ztoc.Demand})
		if err != nil {
			t.Fatal(err)
		}
		want, err := s.Want(d, []ztoc.Range{{End: 1000}})
		if err != nil {
			t.Fatal(err)
		}
		got, _, _, err := peertest.Take(s, want, 1000)
		if (err == nil) != (site == "none") || err == nil && !bytes.Equal(got, content) {
			t.Errorf("a panic at %s: %d bytes, %v", site, len(got), err)
		}
		s.Close()
	}
}
