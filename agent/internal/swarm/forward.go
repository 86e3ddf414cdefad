package swarm

import (
	"context"
	"encoding/json"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/peer"
)

// Large jobs are started, watched and ended along a tree of their own nodes. Each of them could make these requests of
// the others anyway, so forwarding needs no further trust.
var (
	// The request of stageTree is a resolve.Request, encoded once.
	stageTree   = cluster.Tree[json.RawMessage, struct{}]{Name: "StageTree", MaxAsk: 5 << 20, MaxAnswer: 2 << 20, Timeout: time.Minute}
	stateTree   = cluster.Tree[stateRequest, stateResponse]{Name: "StateTree", MaxAsk: 2 << 20, MaxAnswer: 16 << 20, Timeout: time.Minute}
	unstageTree = cluster.Tree[unstageRequest, control.UnstagedHost]{Name: "UnstageTree", MaxAsk: 2 << 20, MaxAnswer: 4 << 20, Timeout: time.Minute}
)

func (sw *Swarm) handleTrees() {
	stageTree.Handle(sw.Node, sw.admitStage)
	stateTree.Handle(sw.Node, func(ctx context.Context, from string, q stateRequest) ([]peer.Host, func() (stateResponse, error), error) {
		hosts, err := hostsFor(from, sw.JobsOf(q.ID, -1))
		return hosts, func() (stateResponse, error) { return sw.handleState(ctx, from, q) }, err
	})
	unstageTree.Handle(sw.Node, func(ctx context.Context, from string, q unstageRequest) ([]peer.Host, func() (control.UnstagedHost, error), error) {
		hosts, err := hostsFor(from, sw.JobsOf(q.Job, q.UID))
		return hosts, func() (control.UnstagedHost, error) { return sw.handleUnstage(ctx, from, q) }, err
	})
}

// hostsFor returns the nodes of the first of some jobs, if a peer belongs to all of them.
func hostsFor(from string, jobs []*Job) ([]peer.Host, error) {
	for _, j := range jobs {
		if !j.Request().Has(from) {
			return nil, j.deny(from)
		}
	}
	if len(jobs) == 0 {
		return nil, peer.ErrNotHere
	}
	return jobs[0].Request().Hosts, nil
}

func (sw *Swarm) admitStage(ctx context.Context, from string, encoded json.RawMessage) (_ []peer.Host, _ func() (struct{}, error), err error) {
	var q resolve.Request
	switch {
	case json.Unmarshal(encoded, &q) != nil:
		err = peer.ErrProtocol
	case q.Announced && sw.o.Scheduler(from):
		_, err = sw.handleAnnounce(ctx, from, q)
	default:
		if q.Announced && sw.checkPeerRequest(from, q) == nil { // another node has forwarded the scheduler's announcement
			sw.ends.remove(q.Job, endReleased)
		}
		err = sw.stageFor(from, q)
	}
	return q.Hosts, func() (struct{}, error) { return struct{}{}, nil }, err
}

// broadcast starts a large job. It returns the nodes that the caller still has to contact itself.
func (sw *Swarm) broadcast(ctx context.Context, q resolve.Request) (left []peer.Host) {
	encoded, err := json.Marshal(q)
	if err != nil || len(q.Hosts) <= cluster.TreeAbove {
		return q.Hosts
	}
	return unanswered(q.Hosts, stageTree.Ask(ctx, sw.Node, q.Hosts, encoded, 0))
}

func unanswered[A any](hosts []peer.Host, answers map[string]A) []peer.Host {
	return slices.DeleteFunc(slices.Clone(hosts), func(h peer.Host) bool {
		_, ok := answers[h.Name]
		return ok
	})
}
