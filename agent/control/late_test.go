package control_test

import (
	"context"
	"net"
	"path/filepath"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
)

type waitedAgent struct {
	fake
	waited chan time.Duration
}

func (a *waitedAgent) Stage(_ context.Context, _ control.Caller, q control.StageRequest, tell func(control.StageEvent) error) error {
	a.waited <- q.Waited
	return tell(control.StageEvent{Report: new(control.Report)})
}

func TestWaitedIncludesTheTimeUntilTheAgentAccepts(t *testing.T) {
	const earlier, pause = time.Second, 300 * time.Millisecond
	socket := filepath.Join(t.TempDir(), "run", "agent.sock")
	l, err := control.Listen(socket)
	if err != nil {
		t.Fatal(err)
	}
	c, err := control.Dial(socket)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	agent := &waitedAgent{waited: make(chan time.Duration, 1)}
	s := control.New(agent, func(error) int { return 1 })
	defer s.Stop()

	// The pause begins when the client has connected, and so after the call.
	go func() { _ = s.Serve(pausedListener{l, pause}) }()
	if _, err := c.Stage(t.Context(), control.StageRequest{Waited: earlier}, nil); err != nil {
		t.Fatal(err)
	}
	if got := <-agent.waited; got < earlier+pause {
		t.Errorf("the agent was told of %v", got)
	}
}

type pausedListener struct {
	net.Listener
	pause time.Duration
}

func (l pausedListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	time.Sleep(l.pause)
	return conn, err
}
