package peer_test

import (
	"context"
	"testing"
	"time"

	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/peer/peertest"
)

// lateContext ends some time after its deadline, as any context does on a busy machine.
type lateContext struct {
	context.Context
	deadline time.Time
}

func (c lateContext) Deadline() (time.Time, bool) { return c.deadline, true }

// Callers take an error under a live context for a node that is down, and one under an ended context for a slow node.
func TestTimeoutEndsContextFirst(t *testing.T) {
	m, question := peer.NewMemory(), peer.Question[[]byte, []byte]{Name: "Slow"}
	s := peer.NewServer(m.Host("a"), nil, peer.ServerOptions{})
	peer.Handle(s, question, func(ctx context.Context, _ string, _ []byte) ([]byte, error) {
		<-ctx.Done()
		return nil, ctx.Err()
	})
	if _, err := s.Listen("a:1"); err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	ctx, cancel := context.WithTimeout(t.Context(), 500*time.Millisecond)
	defer cancel()
	late := lateContext{ctx, time.Now().Add(100 * time.Millisecond)}
	_, err := peer.Ask(late, peertest.Client(t, m.Host("b"), peer.ClientOptions{}), peer.Host{Name: "a", Addr: "a:1"}, question, nil)
	if err == nil || ctx.Err() == nil {
		t.Errorf("Ask returned %v, and the context's error is %v", err, ctx.Err())
	}
}
