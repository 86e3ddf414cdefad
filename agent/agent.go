package agent

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/authz"
	"github.com/muster-hpc/muster/agent/internal/backoff"
	"github.com/muster-hpc/muster/agent/internal/blob"
	"github.com/muster-hpc/muster/agent/internal/catalog"
	"github.com/muster-hpc/muster/agent/internal/cluster"
	"github.com/muster-hpc/muster/agent/internal/history"
	"github.com/muster-hpc/muster/agent/internal/indexer"
	"github.com/muster-hpc/muster/agent/internal/memo"
	"github.com/muster-hpc/muster/agent/internal/monitor"
	"github.com/muster-hpc/muster/agent/internal/mounts"
	"github.com/muster-hpc/muster/agent/internal/pullthrough"
	"github.com/muster-hpc/muster/agent/internal/resolve"
	"github.com/muster-hpc/muster/agent/internal/telemetry"
	"github.com/muster-hpc/muster/agent/internal/transfer"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// An Agent is the daemon. New makes it, Run runs it.
type Agent struct {
	o          Options
	log        *telemetry.Log
	began      time.Time
	mirrorAddr string // set by Run

	node      *cluster.Node
	cache     *blob.Cache
	authz     *authz.Authorizer
	catalog   *catalog.Catalog
	resolver  *resolve.Resolver
	transfers *transfer.Service
	indexer   *indexer.Indexer
	mounts    *mounts.Table
	mirror    *pullthrough.Source
	history   *history.History
	monitor   *monitor.Monitor
	tasks     *tasks
	handover  *handover
	prestaged memo.Map[string, map[string]string] // credentials by repository, so that later nodes can prove theirs

	ctx      context.Context // of all jobs
	cancel   context.CancelCauseFunc
	jobsWG   sync.WaitGroup
	draining atomic.Bool

	mu     sync.Mutex
	jobs   map[string]*job        // by request ID
	coming map[string]*announced  // jobs that this node has announced
	ended  memo.Map[string, bool] // jobs that the scheduler has recently ended
}

// errStopped ends jobs when the agent does.
var errStopped = errors.New("the agent is being stopped")

// New makes an agent. Nothing listens yet.
func New(o Options) (*Agent, error) {
	o = o.withDefaults()
	if o.Name == "" || o.Store == nil || o.Repository == nil || o.Network == nil {
		return nil, errors.New("agent: a name, a store, repositories and a network are needed")
	}
	a := &Agent{
		o: o, log: telemetry.New(o.Name, o.Log, o.Audit), began: time.Now(), cache: blob.NewCache(o.Store),
		jobs: map[string]*job{}, coming: map[string]*announced{},
		tasks: newTasks(o), handover: &handover{socket: o.Socket},
	}
	a.ctx, a.cancel = context.WithCancelCause(context.Background())
	pauses := new(backoff.Table)
	settings := image.Options{Store: o.Store, SpanSize: o.SpanSize, NoIndex: o.NoIndex, Tool: o.Tool, Log: o.Log}
	a.node = cluster.New(cluster.Options{
		Name: o.Name, Client: peer.NewClient(o.Network, o.Peer), Server: peer.NewServer(o.Network, a, o.Serve),
		Log: a.log, Timeout: o.Ask, Port: o.Port, Networks: o.Data, Seed: o.Seed, Scheduler: o.Scheduler,
	})
	a.authz = authz.New(a.node, a.cache)
	a.catalog = catalog.New(catalog.Options{
		Node: a.node, Cache: a.cache, Authz: a.authz, Repository: o.Repository, Allowed: o.Images, Secrets: a.secretsFor,
		Quorum: map[Trust]int{TrustBuilder: 1, TrustTwo: 2}[o.Trust],
	})
	a.resolver = resolve.New(a.ctx, resolve.Options{
		Node: a.node, Authz: a.authz, Catalog: a.catalog, Image: settings, Repository: o.Repository,
		Allowed: o.Images, Group: o.Group, ExitCode: o.ExitCode,
	})
	a.transfers = transfer.New(transfer.Options{
		Node: a.node, Cache: a.cache, Authz: a.authz, Backoff: pauses, Repository: o.Repository,
		Serves: a.tasks.serves, Requests: o.Requests, RetryFor: o.Patience, PlanWait: o.Introduce,
		Busy: a.tasks.busy, Budget: a.tasks.budget,
	})
	a.indexer = indexer.New(indexer.Options{
		Node: a.node, Cache: a.cache, Transfers: a.transfers, Trust: indexer.Trust(o.Trust), Image: settings,
	})
	a.mirror = pullthrough.New(a.ctx, pullthrough.Options{
		Node: a.node, Cache: a.cache, Authz: a.authz, Backoff: pauses, Repository: o.Mirror.Repository,
		Allowed: o.Images, Serves: a.tasks.servesMirror, Requests: o.Requests,
	})
	a.mounts = mounts.NewTable(a.ctx, mounts.Options{
		Root: o.Mounts, Socket: o.Socket, Store: o.Store, Config: mounts.Config(o.MountConf), IdleTTL: o.Spare, Log: a.log,
	})
	a.history = history.New(a.node, filepath.Join(o.Store.Dir(), "state", "history"), a.summaries)
	a.registerGauges()
	a.monitor = a.newMonitor()
	a.handle()
	return a, nil
}

// Run serves until ctx ends, and then drains: it takes no new requests and gives running ones Options.Drain to finish.
// Mounts stay. ready is called once everything listens.
func (a *Agent) Run(ctx context.Context, ready func()) error {
	defer a.close()
	a.mounts.Resume() // first: readers may be waiting for it, and nothing that can fail below matters to them
	for _, addr := range a.o.Listen {
		if err := a.node.Listen(addr); err != nil {
			return fmt.Errorf("listen for other agents: %w", err)
		}
	}
	a.restore()
	g, ctx := errgroup.WithContext(ctx)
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
			_ = a.prestage(ctx, a.o.Prestage, nil, nil)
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
	a.cancel(errStopped)
	a.jobsWG.Wait()
	a.resolver.Close()
	a.mirror.Close()
	a.mounts.Close()
	a.node.Close()
	for _, j := range a.allJobs() {
		j.release()
	}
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
