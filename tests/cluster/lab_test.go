package cluster

import (
	"syscall"
	"testing"
	"time"

	"github.com/muster-hpc/muster/tests/cluster/lab"
)

// A test that fails while it has an agent stopped must still end.
func TestLabClosesWithAStoppedAgent(t *testing.T) {
	l, err := lab.New(t.Context(), lab.Options{Hosts: 1, Binary: binary, Dir: t.TempDir()})
	if err != nil {
		t.Fatal(err)
	}
	if err := l.Start(t.Context(), lab.StartOptions{}); err != nil {
		t.Error(err)
	} else if err := l.Hosts[0].Signal(syscall.SIGSTOP); err != nil {
		t.Error(err)
	}
	time.Sleep(time.Second) // until its parent has noticed
	closed := make(chan struct{})
	go func() { l.Close(); close(closed) }()
	select {
	case <-closed:
	case <-time.After(time.Minute):
		t.Error("the lab has not closed")
		_ = l.Hosts[0].Signal(syscall.SIGCONT)
		<-closed
	}
}
