package open

import (
	"context"
	"net/http"
	"sync/atomic"
	"testing"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/tests/registry"
	"github.com/muster-hpc/muster/ztoc"
)

// A decliningAgent is a fake agent that never grants a lease. If a request lists blobs that the caller has cached, the agent responds with
// control.Decline. Otherwise the agent counts the request and returns control.ErrRefused.
type decliningAgent struct {
	control.Agent
	manifest      ztoc.Digest
	unconditional atomic.Int32
}

func (a *decliningAgent) Lease(_ context.Context, _ control.Caller, q control.StageRequest, _ func(control.LeaseEvent) error) error {
	if len(q.Condition.CallerHas) > 0 {
		return control.Decline(a.manifest)
	}
	a.unconditional.Add(1)
	return control.ErrRefused
}

func TestDeclinedLeaseIsRepeatedOnlyWithoutARouteToTheRegistry(t *testing.T) {
	for hasRoute, want := range map[bool]int32{true: 0, false: 1} {
		p, r := newOpener(t), newTagRegistry(t)
		r.push("content")
		name := r.proxy.Addr + "/app"
		pulled, err := p.Open(t.Context(), nil, name, image.Options{})
		must(t, err)
		agent, inMemory := &decliningAgent{manifest: pulled.Resolved.Digest}, pulled.Cache.FS().Memory
		must(t, pulled.Close())
		// If the user's cache is in memory, Open always requests an unconditional lease.
		if inMemory {
			want = 1
		}

		t.Chdir(t.TempDir()) // The path of a socket must be short.
		p.Config.Agent.Socket = "agent.sock"
		listener, err := control.Listen(p.Config.Agent.Socket)
		must(t, err)
		server := control.New(agent, func(error) int { return 1 })
		go server.Serve(listener)
		if !hasRoute {
			r.proxy.Inject(registry.Match{}, 0, registry.Answer(http.StatusServiceUnavailable, ""))
		}
		img, err := p.Open(t.Context(), &launch.Launch{}, name, image.Options{})
		server.Stop()
		must(t, err)
		must(t, img.Close())
		if got := agent.unconditional.Load(); got != want {
			t.Errorf("with a route: %v; %d unconditional leases, want %d", hasRoute, got, want)
		}
	}
}
