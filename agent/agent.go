package agent

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/daemon/monitor"
	"github.com/muster-hpc/muster/agent/internal/daemon/pullthrough"
	"github.com/muster-hpc/muster/agent/internal/panics"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// An Agent is the daemon: a swarm with a control socket, mounts, gossip, a registry mirror and metrics. New makes it,
// Run runs it.
type Agent struct {
	*swarm
	began      time.Time
	mirrorAddr string // set by Run
	mirror     *pullthrough.Source
	monitor    *monitor.Monitor
}

// New makes an agent. Nothing listens yet.
func New(o Options) (*Agent, error) {
	a := &Agent{began: time.Now()}
	var err error
	if a.swarm, err = newSwarm(o, a); err != nil {
		return nil, err
	}
	a.mirror = pullthrough.New(a.ctx, pullthrough.Options{
		Node: a.node, Cache: a.cache, Authz: a.authz, Backoff: a.backoff, Repository: a.o.Mirror.Repository,
		Allowed: a.o.Images, Serves: a.tasks.servesMirror, Requests: a.o.Requests,
	})
	a.registerGauges()
	a.monitor = a.newMonitor()
	return a, nil
}

// Run serves until ctx ends, and then drains: it takes no new requests and gives running ones Options.Drain to finish.
// Mounts stay. ready is called once everything listens.
func (a *Agent) Run(ctx context.Context, ready func()) error {
	defer a.close()
	a.mounts.Resume() // first: readers may be waiting for it, and nothing that can fail below matters to them
	if err := a.listen(); err != nil {
		return err
	}
	a.restore()
	g, ctx := panics.WithContext(ctx)
	drained := make(chan struct{})
	g.Go(func() error { <-ctx.Done(); a.drain(); close(drained); return nil })
	if a.o.Socket != "" {
		l, err := control.Listen(a.o.Socket)
		if err != nil {
			return err
		}
		defer os.Remove(a.o.Socket)
		s := control.New(a, a.o.ExitCode)
		closeContainerd := a.serveContainerd(s)
		g.Go(func() error { return s.Serve(l) })
		g.Go(func() error { <-drained; s.Stop(); closeContainerd(); return nil })
	}
	if a.o.Metrics != "" {
		l, err := net.Listen("tcp", a.o.Metrics)
		if err != nil {
			return fmt.Errorf("listen for metrics: %w", err)
		}
		serveHTTP(g, a.metricsServer(), atMost(l, metricConns), drained, 0)
	}
	if a.o.Mirror.Listen != "" {
		l, err := net.Listen("tcp", a.o.Mirror.Listen)
		if err != nil {
			return fmt.Errorf("listen for the mirror's clients: %w", err)
		}
		a.mirrorAddr = l.Addr().String()
		serveHTTP(g, a.mirrorServer(), atMost(l, mirrorConns), ctx.Done(), a.o.Drain)
	}
	if a.o.Gossip != nil {
		o := *a.o.Gossip
		o.Self.Version, o.Self.Epoch = a.o.Version, uint64(a.began.UnixNano())
		if err := a.node.Join(o); err != nil {
			a.log.Warn("gossip is disabled; jobs use only their own node lists", "cause", err)
		} else {
			a.monitor.Watch(a.node.Gossip().Roster)
			g.Go(func() error { a.history.Track(ctx, a.node.Gossip().Roster); return nil })
		}
	}
	g.Go(func() error { a.node.Announce(ctx, a.holdings); return nil })
	if len(a.o.Prestage) > 0 {
		g.Go(func() error {
			a.awaitPeers(ctx)
			panics.Log(func() { _ = a.prestage(ctx, a.o.Prestage, nil, nil) })
			return nil
		})
	}
	a.log.Info("the agent is ready", "host", a.o.Name, "address", a.Addr(), "socket", a.o.Socket, "store", a.o.Store.Dir())
	if ready != nil {
		ready()
	}
	return g.Wait()
}

// holdings lists this node's keys for the holder directory. Of a large job, only the first nodes announce at once.
func (a *Agent) holdings() (keys []ztoc.Digest, crowded bool) {
	jobs := a.allJobs()
	return a.catalog.Keys(a.transfers.Layers()), len(jobs) > 0 && !slices.ContainsFunc(jobs, func(j *job) bool {
		p := j.resolution.Plan()
		return p == nil || p.Me < cluster.EnoughHolders
	})
}

func (a *Agent) drain() {
	a.draining.Store(true)
	running := slices.DeleteFunc(a.allJobs(), func(j *job) bool { return j.progress.State().Done() })
	if len(running) > 0 {
		a.log.Info("draining", "stages", len(running), "for", a.o.Drain)
	}
	ctx, cancel := context.WithTimeout(a.ctx, a.o.Drain)
	defer cancel()
	for _, j := range running {
		_, _ = j.until(ctx, control.HostState.Done)
	}
}

// close ends everything but the jobs' mounts.
func (a *Agent) close() {
	a.stopJobs()
	a.mirror.Close()
	a.disconnect()
	_ = os.Remove(a.recordDirs()[0]) // succeeds if no job is left
}

// Addr is where other agents find this one, once Run has called ready.
func (a *Agent) Addr() string { return a.node.Self().Addr }

// MirrorAddr is where clients of the mirror find it, once Run has called ready; empty without one.
func (a *Agent) MirrorAddr() string { return a.mirrorAddr }

// SetGossipKeys changes the keys of a running agent: the first is for sending, all for receiving.
func (a *Agent) SetGossipKeys(keys [][]byte) error {
	if g := a.node.Gossip(); g != nil {
		return g.SetKeys(keys)
	}
	return nil
}

// Open implements peer.Source: it serves ranges that the mirror has leased, and blobs that the peer is authorized for.
func (a *Agent) Open(ctx context.Context, from peer.Asker, d ztoc.Digest) (peer.Blob, error) {
	if from.Plan == "" {
		if b, err := a.mirror.Open(ctx, from, d); !errors.Is(err, peer.ErrNotHere) {
			return b, err
		}
	}
	return a.transfers.Open(ctx, from, d)
}
