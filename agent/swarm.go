package agent

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"sync"
	"sync/atomic"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/await"
	"github.com/muster-hpc/muster/agent/internal/daemon/mounts"
	"github.com/muster-hpc/muster/agent/internal/memo"
	"github.com/muster-hpc/muster/agent/internal/swarm/authz"
	"github.com/muster-hpc/muster/agent/internal/swarm/backoff"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/internal/swarm/catalog"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/history"
	"github.com/muster-hpc/muster/agent/internal/swarm/indexer"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/internal/swarm/telemetry"
	"github.com/muster-hpc/muster/agent/internal/swarm/transfer"
	"github.com/muster-hpc/muster/peer"
)

// A swarm is one node's part in staging: its jobs, and what it needs to run them with peers. Agent and Member are built
// on it.
type swarm struct {
	o   Options
	log *telemetry.Log

	node      *cluster.Node
	cache     *blob.Cache
	backoff   *backoff.Table
	authz     *authz.Authorizer
	catalog   *catalog.Catalog
	resolver  *resolve.Resolver
	transfers *transfer.Service
	indexer   *indexer.Indexer
	mounts    *mounts.Table
	history   *history.History
	tasks     *tasks
	handover  *handover
	prestaged memo.Map[string, map[string]string] // credentials by repository, so that later nodes can prove theirs

	ctx      context.Context // of all jobs
	cancel   context.CancelCauseFunc
	work     await.Group // of jobs; requests may arrive until the connections are closed
	draining atomic.Bool

	mu     sync.Mutex
	jobs   map[string]*job        // by request ID
	coming map[string]*announced  // jobs that this node has announced
	ended  memo.Map[string, bool] // jobs that the scheduler has recently ended
}

// errStopped ends jobs when the agent does.
var errStopped = errors.New("the agent is being stopped")

// newSwarm makes a swarm that answers peers' range requests from blobs. Nothing listens yet.
func newSwarm(o Options, blobs peer.Source) (*swarm, error) {
	o = o.withDefaults()
	if o.Name == "" || o.Store == nil || o.Repository == nil || o.Network == nil {
		return nil, errors.New("agent: a name, a store, repositories and a network are needed")
	}
	a := &swarm{
		o: o, log: telemetry.New(o.Name, o.Log, o.Audit), cache: blob.NewCache(o.Store), backoff: new(backoff.Table),
		jobs: map[string]*job{}, coming: map[string]*announced{},
		tasks: newTasks(o), handover: &handover{socket: o.Socket},
	}
	a.ctx, a.cancel = context.WithCancelCause(context.Background())
	settings := image.Options{Store: o.Store, SpanSize: o.SpanSize, NoIndex: o.NoIndex, Tool: o.Tool, Log: o.Log}
	a.node = cluster.New(cluster.Options{
		Name: o.Name, Client: peer.NewClient(o.Network, o.Peer), Server: peer.NewServer(o.Network, blobs, o.Serve),
		Log: a.log, Timeout: o.Ask, Port: o.Port, Networks: o.Data, Seed: o.Seed, Scheduler: o.Scheduler,
	})
	a.authz = authz.New(a.node, a.cache)
	a.catalog = catalog.New(catalog.Options{
		Node: a.node, Cache: a.cache, Authz: a.authz, Repository: o.Repository, Allowed: o.Images, Secrets: a.secretsFor,
		Quorum: map[Trust]int{TrustBuilder: 1, TrustTwo: 2}[o.Trust],
	})
	a.resolver = resolve.New(a.ctx, resolve.Options{
		Node: a.node, Authz: a.authz, Catalog: a.catalog, Image: settings, Repository: o.Repository,
		Allowed: o.Images, Group: o.Group, ExitCode: o.ExitCode, HashFiles: o.Trust == TrustSelf,
	})
	a.transfers = transfer.New(transfer.Options{
		Node: a.node, Cache: a.cache, Authz: a.authz, Backoff: a.backoff, Repository: o.Repository,
		Serves: a.tasks.serves, Requests: o.Requests, RetryFor: o.Patience, PlanWait: o.Introduce,
		Busy: a.tasks.busy, Budget: a.tasks.budget,
	})
	a.indexer = indexer.New(indexer.Options{
		Node: a.node, Cache: a.cache, Transfers: a.transfers, Trust: indexer.Trust(o.Trust), Image: settings,
	})
	a.mounts = mounts.NewTable(a.ctx, mounts.Options{
		Root: o.Mounts, Socket: o.Socket, Store: o.Store, Config: mounts.Config(o.MountConf), IdleTTL: o.Spare, Log: a.log,
	})
	a.history = history.New(a.node, filepath.Join(o.Store.Dir(), "state", "history"), a.summaries)
	a.handle()
	return a, nil
}

func (a *swarm) listen() error {
	for _, addr := range a.o.Listen {
		if err := a.node.Listen(addr); err != nil {
			return fmt.Errorf("listen for other agents: %w", err)
		}
	}
	return nil
}

// stopJobs ends all jobs' work, and waits for it.
func (a *swarm) stopJobs() {
	a.mu.Lock() // a job that has found a.ctx alive must still get to run
	a.cancel(errStopped)
	a.mu.Unlock()
	a.work.Close()
	a.resolver.Close()
}

// disconnect closes the peer connections and releases what the stopped jobs hold. Their mounts stay.
func (a *swarm) disconnect() {
	a.mounts.Close()
	a.node.Close()
	for _, j := range a.allJobs() {
		j.release()
	}
}
