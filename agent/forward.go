package agent

import (
	"context"
	"encoding/json"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/internal/cluster"
	"github.com/muster-hpc/muster/agent/internal/resolve"
	"github.com/muster-hpc/muster/peer"
)

// forwardRPC starts a job on a node and, through it, on others. It returns the nodes that were not reached. A node of a
// job can start it on the others anyway, so forwarding needs no further trust.
var forwardRPC = peer.Question[forwardRequest, []int]{Name: "Forward", MaxAsk: 5 << 20, MaxAnswer: 1 << 20, Timeout: time.Minute}

type forwardRequest struct {
	Request json.RawMessage `json:"request"` // a resolve.Request, encoded once
	To      []int           `json:"to"`      // indexes into its hosts
}

const (
	forwardFanOut = 16
	forwardAbove  = 32 // smaller jobs are started directly
	forwardTries  = 2  // nodes of a group that are asked to lead it
)

// broadcast starts a large job along a tree. It returns the nodes that the caller still has to contact itself, which
// include those whose agents do not know forwardRPC.
func (a *Agent) broadcast(ctx context.Context, q resolve.Request) (left []peer.Host) {
	encoded, err := json.Marshal(q)
	if err != nil || len(q.Hosts) <= forwardAbove {
		return q.Hosts
	}
	f := forwardRequest{Request: encoded}
	for i := range q.Hosts {
		f.To = append(f.To, i)
	}
	for _, i := range a.forward(ctx, q.Hosts, f) {
		left = append(left, q.Hosts[i])
	}
	return left
}

// forward divides nodes into groups, and hands each group to its first node.
func (a *Agent) forward(ctx context.Context, hosts []peer.Host, f forwardRequest) (missed []int) {
	groups := slices.Collect(slices.Chunk(f.To, max(1, (len(f.To)+forwardFanOut-1)/forwardFanOut)))
	return slices.Concat(cluster.FanOut(groups, forwardFanOut, func(group []int) []int {
		timeout := a.o.Ask
		for below := len(group) - 1; below > 0; below /= forwardFanOut {
			timeout += a.o.Ask // each level outlasts the next
		}
		for k, leader := range group[:min(len(group), forwardTries)] {
			call, cancel := context.WithTimeout(ctx, timeout)
			missed, err := cluster.Ask(call, a.node, hosts[leader], forwardRPC, forwardRequest{f.Request, group[k+1:]})
			if cancel(); err == nil && indexesOf(hosts, missed) {
				return slices.Concat(group[:k], missed)
			}
		}
		return group
	})...)
}

func indexesOf(hosts []peer.Host, list []int) bool {
	return len(list) < len(hosts) && !slices.ContainsFunc(list, func(i int) bool { return i < 0 || i >= len(hosts) })
}

func (a *Agent) handleForward(ctx context.Context, from string, f forwardRequest) (missed []int, err error) {
	var q resolve.Request
	switch {
	case json.Unmarshal(f.Request, &q) != nil || !indexesOf(q.Hosts, f.To):
		err = peer.ErrProtocol
	case q.Announced && a.o.Scheduler(from):
		_, err = a.handleAnnounce(ctx, from, q)
	default:
		_, err = a.beginFor(from, q)
	}
	if err != nil {
		return nil, err
	}
	return a.forward(ctx, q.Hosts, f), nil
}
