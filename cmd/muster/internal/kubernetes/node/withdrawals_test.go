package node

import (
	"context"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/kubernetes/api"
	"github.com/muster-hpc/muster/cmd/muster/internal/kubernetes/api/apitest"
)

type withdrawingAgent struct {
	Agent
	withdrawn []control.WithdrawnImage
	asked     atomic.Int32
}

func (a *withdrawingAgent) Status(context.Context, control.StatusRequest) (control.Status, error) {
	a.asked.Add(1)
	return control.Status{Withdrawn: a.withdrawn}, nil
}

func TestWithdrawalBecomesOneEvent(t *testing.T) {
	if testing.Short() {
		t.Skip("takes 6 seconds")
	}
	t.Parallel()
	server := apitest.Start(t)
	agent := &withdrawingAgent{withdrawn: []control.WithdrawnImage{{Image: "registry.example/app:1", Reason: "HTTP 401", Time: time.Now()}}}
	p := &Pod{Name: "p1", Node: "n1", API: server.Client, Agent: agent}
	ctx, cancel := context.WithCancel(t.Context())
	var posting sync.WaitGroup
	defer posting.Wait()
	defer cancel()
	posting.Go(func() { p.postWithdrawals(ctx) })
	events := server.Client.Path("events")
	var e api.Event
	apitest.Eventually(t, "there is an event", func() bool { return server.Client.Get(ctx, events, &e) == nil })
	if e.Type != "Warning" || e.Reason != "ImageWithdrawn" || !strings.Contains(e.Message, "app:1") || !strings.Contains(e.Message, "HTTP 401") {
		t.Errorf("%+v", e)
	}
	server.Put(events, `{"reason": "Other"}`)
	later := &withdrawingAgent{withdrawn: agent.withdrawn}
	posting.Go(func() { (&Pod{Name: "p2", Node: "n1", API: server.Client, Agent: later}).postWithdrawals(ctx) })
	apitest.Eventually(t, "the node's next pod has asked twice", func() bool { return later.asked.Load() >= 2 })
	if err := server.Client.Get(ctx, events, &e); err != nil || e.Reason != "Other" {
		t.Errorf("the event was repeated: %+v, %v", e, err)
	}
}
