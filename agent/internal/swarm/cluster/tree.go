package cluster

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/muster-hpc/muster/internal/panics"
	"github.com/muster-hpc/muster/peer"
)

const (
	treeFanOut = 16
	treeTries  = 2 // nodes of a group that are asked to lead it

	// TreeAbove is the number of nodes up to which it is better to contact each one directly.
	TreeAbove = 32
)

// A TreeRequest asks a node to answer a request, and to collect the answers of other nodes of the same job.
type TreeRequest[Q any] struct {
	Request Q             `json:"request"`
	To      []string      `json:"to"`
	Wait    time.Duration `json:"wait,omitempty"` // that a node may take to answer, besides the short timeout
}

// A Tree is an RPC that reaches many nodes while each contacts only a few. Its answers are keyed by node name.
type Tree[Q, A any] peer.Question[TreeRequest[Q], map[string]A]

// Ask divides hosts into groups, and hands each group to its first node. The caller contacts those without an answer
// itself, which include agents that do not know the RPC.
func (t Tree[Q, A]) Ask(ctx context.Context, n *Node, hosts []peer.Host, q Q, wait time.Duration) map[string]A {
	groups := slices.Collect(slices.Chunk(hosts, max(1, (len(hosts)+treeFanOut-1)/treeFanOut)))
	all := map[string]A{}
	for _, answers := range FanOut(groups, treeFanOut, func(group []peer.Host) map[string]A { return t.askGroup(ctx, n, group, q, wait) }) {
		maps.Copy(all, answers)
	}
	return all
}

func (t Tree[Q, A]) askGroup(ctx context.Context, n *Node, group []peer.Host, q Q, wait time.Duration) map[string]A {
	timeout := wait + n.Timeout
	for below := len(group) - 1; below > 0; below /= treeFanOut {
		timeout += n.Timeout // each level outlasts the next
	}
	names := make([]string, len(group))
	for i, h := range group {
		names[i] = h.Name
	}
	for k, leader := range group[:min(len(group), treeTries)] {
		call, cancel := context.WithTimeout(ctx, timeout)
		got, err := Ask(call, n, leader, peer.Question[TreeRequest[Q], map[string]A](t), TreeRequest[Q]{q, names[k+1:], wait})
		if cancel(); err != nil {
			continue
		}
		answers := map[string]A{}
		for _, name := range names[k:] { // a leader speaks only for its group
			if a, ok := got[name]; ok {
				answers[name] = a
			}
		}
		return answers
	}
	return nil
}

// Handle registers the RPC. admit checks a peer's request. It returns the job's nodes, to which alone the request is
// forwarded, and a function for this node's own answer.
func (t Tree[Q, A]) Handle(n *Node, admit func(ctx context.Context, from string, q Q) ([]peer.Host, func() (A, error), error)) {
	rpc := peer.Question[TreeRequest[Q], map[string]A](t)
	peer.Handle(n.Server, rpc, func(ctx context.Context, from string, q TreeRequest[Q]) (map[string]A, error) {
		members, answer, err := admit(ctx, from, q.Request)
		if err != nil {
			return nil, err
		}
		wanted := map[string]bool{}
		for _, name := range q.To {
			wanted[name] = name != n.Name
		}
		var all map[string]A
		below := panics.NewGroup()
		below.Go(func() error {
			hosts := slices.DeleteFunc(slices.Clone(members), func(h peer.Host) bool { return !wanted[h.Name] })
			all = t.Ask(ctx, n, hosts, q.Request, q.Wait)
			return nil
		})
		own, err := answer()
		if err := below.Wait(); err != nil {
			return nil, err
		}
		if err == nil {
			all[n.Name] = own
		}
		return all, nil
	})
}
