package history

import (
	"context"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/peer"
)

const (
	uploadEvery       = time.Minute      // for running jobs, and after a failure
	uploadShare       = time.Millisecond // per member, over which nodes spread their uploads
	lastUploadTimeout = time.Second
	maxPending        = 256
	// listingNodes is how many of a job's nodes upload its node list. All together would send its square.
	listingNodes = 8
)

// An outbox holds the records that no scheduler node has accepted yet.
type outbox struct {
	urgent chan struct{} // capacity 1: a job has ended

	mu      sync.Mutex
	pending map[string]*control.Record // by file name
}

func (o *outbox) add(r control.Record) {
	r.Nodes = len(r.Hosts)
	if !tookPart(control.Record{Hosts: r.Hosts[:min(r.Nodes, listingNodes)]}, r.State.Host) {
		r.Hosts = nil
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	o.pending[fileName(r)] = &r
	if len(o.pending) > maxPending {
		delete(o.pending, slices.Min(slices.Collect(maps.Keys(o.pending))))
	}
	if r.StartWait != nil && r.StartWait.Released > 0 {
		await.Poke(o.urgent)
	}
}

func (o *outbox) list() []*control.Record {
	o.mu.Lock()
	defer o.mu.Unlock()
	return slices.Collect(maps.Values(o.pending))
}

// remove drops a record, unless a newer version has replaced it.
func (o *outbox) remove(r *control.Record) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if name := fileName(*r); o.pending[name] == r {
		delete(o.pending, name)
	}
}

// Upload sends saved records to the scheduler nodes until ctx ends, and once more then.
func (h *History) Upload(ctx context.Context) {
	tick := time.NewTicker(uploadEvery)
	defer tick.Stop()
	for ctx.Err() == nil {
		select {
		case <-h.outbox.urgent:
			_ = await.Sleep(ctx, rand.N(time.Duration(1+len(h.node.Members()))*uploadShare))
		case <-tick.C:
		case <-ctx.Done():
		}
		h.flush(ctx)
	}
	last, cancel := context.WithTimeout(context.WithoutCancel(ctx), lastUploadTimeout)
	defer cancel()
	h.flush(last)
}

// flush stops at the first record that no scheduler node accepts.
func (h *History) flush(ctx context.Context) {
	pending := h.outbox.list()
	if len(pending) == 0 || ctx.Err() != nil {
		return
	}
	schedulers := slices.DeleteFunc(h.node.Others(h.node.Members()), func(m peer.Host) bool { return !h.node.Scheduler(m.Name) })
	for _, r := range pending {
		errs := cluster.FanOut(schedulers, collectFanOut, func(to peer.Host) error {
			_, err := cluster.Ask(ctx, h.node, to, copyRPC, *r)
			return err
		})
		if !slices.Contains(errs, nil) {
			return
		}
		h.outbox.remove(r)
	}
}
