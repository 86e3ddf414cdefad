package agent

import (
	"runtime"
	"sync"
	"testing"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/peer"
)

// gRPC does not wait for its handlers, and peers are answered until the jobs have stopped.
func TestRequestsDuringShutdown(t *testing.T) {
	st, err := store.Open(t.TempDir(), store.Options{Quota: 1 << 30})
	if err != nil {
		t.Fatal(err)
	}
	defer st.Close()
	for range 50 {
		a, err := New(Options{
			Name: "n0", Store: st, Network: peer.NewMemory().Host("n0"),
			Repository: func(string, map[string]string) (origin.Repository, error) { return nil, origin.ErrNotFound },
		})
		if err != nil {
			t.Fatal(err)
		}
		var handler sync.WaitGroup
		handler.Go(func() {
			_, _ = a.swarm.Begin(resolve.Request{Job: "late", Image: "registry.invalid/image", Hosts: []peer.Host{a.swarm.Node.Self()}, NoMount: true})
			_ = a.Tasks(t.Context(), control.Caller{}, control.TasksRequest{Job: "late"})
		})
		runtime.Gosched()
		a.close()
		handler.Wait()
		for _, j := range a.swarm.Jobs() {
			if !await.Closed(j.Finished()) {
				t.Fatal("a job runs after the agent has stopped")
			}
		}
	}
}
