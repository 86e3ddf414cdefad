package swarm

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/peer"
)

// The scheduler's node can announce a job, so that its nodes start before anyone waits for them:
//
//  1. It sends the request to all nodes of the job (forward.go), and retries those that do not answer: they may be booting.
//  2. Each starts the job unclaimed, fetching and indexing but not mounting. What fails is retried later with the user's
//     credentials.
//  3. The first real request claims the job. An unclaimed one ends when it is withdrawn or times out.
//  4. When the scheduler ends the job, the withdrawal also releases prologs and steps that still wait for the image.

const (
	announceFor    = 20 * time.Minute // longer than a boot
	announceRetry  = time.Second
	announceFanOut = 32
)

type announced struct {
	hosts  []peer.Host
	cancel context.CancelFunc
}

// announceJob returns when every node has been tried once, and retries in the background.
func (sw *Swarm) announceJob(ctx context.Context, q resolve.Request) {
	sending, cancel := context.WithTimeout(sw.ctx, announceFor)
	sw.mu.Lock()
	if before := sw.coming[q.Job]; before != nil {
		before.cancel()
	}
	sw.coming[q.Job] = &announced{q.Hosts, cancel}
	sw.mu.Unlock()
	q.Announced, q.Secret = true, nil
	encoded, _ := json.Marshal(q) // strings and numbers
	rpc := peer.Question[[]byte, struct{}](announceRPC)
	send := func(h peer.Host) (retry []peer.Host) {
		if _, err := cluster.Call(sending, sw.Node, h, rpc, encoded); errors.Is(err, peer.ErrDenied) {
			sw.Log.Warn("announcement refused: add this node to cluster.schedulers", "job", q.Job, "host", h.Name, "cause", err)
		} else if err != nil {
			return []peer.Host{h}
		}
		return nil
	}
	tried := make(chan struct{}, 1)
	sw.Go(func() {
		defer cancel()
		for left := sw.broadcast(sending, q); ; {
			left = slices.Concat(cluster.FanOut(left, announceFanOut, send)...)
			if await.Poke(tried); len(left) == 0 || await.Sleep(sending, announceRetry) != nil {
				return
			}
		}
	})
	_ = await.Chan(ctx, tried)
}

// withdraw ends an announced job where it is unclaimed. over says that the scheduler has ended it.
func (sw *Swarm) withdraw(ctx context.Context, job string, over bool) control.UnstageReply {
	sw.mu.Lock()
	c := sw.coming[job]
	delete(sw.coming, job)
	sw.mu.Unlock()
	if c == nil {
		return control.UnstageReply{Hosts: []control.UnstagedHost{}}
	}
	c.cancel()
	u := unstageRequest{Job: job, UID: -1, Unclaimed: true, Over: over}
	return control.UnstageReply{Hosts: sw.unstageAt(ctx, c.hosts, u, sw.o.Ask)}
}

func (sw *Swarm) handleAnnounce(_ context.Context, from string, q resolve.Request) (struct{}, error) {
	if !sw.o.Scheduler(from) || !q.Has(sw.o.Name) {
		return struct{}{}, fmt.Errorf("%w: %s announces a job on %s", peer.ErrDenied, from, sw.o.Name)
	}
	if err := sw.o.Images(q.Image); err != nil { // the job's own request reports it
		return struct{}{}, nil
	}
	q.Announced, q.Secret = true, nil
	_, err := sw.Begin(q)
	return struct{}{}, err
}
