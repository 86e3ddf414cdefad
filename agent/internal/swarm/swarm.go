package swarm

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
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
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// A Swarm is one node's part in staging: its jobs, and what it needs to run them with peers.
type Swarm struct {
	Owner Owner // may be replaced before the first job
	// FreshSecret, if set before the first job, returns current credentials for a request that the node has made for itself.
	FreshSecret func(context.Context, resolve.Request) (map[string]string, error)
	Log         *telemetry.Log

	Node      *cluster.Node
	Cache     *blob.Cache
	Backoff   *backoff.Table
	Authz     *authz.Authorizer
	Catalog   *catalog.Catalog
	Resolver  *resolve.Resolver
	Transfers *transfer.Service
	Indexer   *indexer.Indexer
	History   *history.History
	Tasks     *Tasks

	o         Options
	began     time.Time
	prestaged memo.Map[string, map[string]string] // credentials by repository, so that later nodes can prove theirs
	published memo.Map[ztoc.Digest, bool]         // manifests whose indexes were recently seen in IndexLocation

	ctx          context.Context // of all jobs
	cancel       context.CancelCauseFunc
	work         await.Group // of jobs; requests may arrive until the connections are closed
	retiring     await.Group // requests that have taken a job out of the table, and still write its records
	draining     atomic.Bool
	refused      atomic.Pointer[refusal] // the latest
	policyFailed atomic.Int64            // Unix time
	disk         *diskShare
	downloads    downloads
	savedReads   savedReads
	// leftCrowd lets this node delay its next announcement of cached layers; see Holdings. It is set when a job ends with an incomplete
	// download and this node's index in the job is at least cluster.EnoughHolders. The nodes with lower indexes announce the same layers
	// immediately, which gives peers enough sources.
	leftCrowd atomic.Bool

	mu     sync.Mutex
	jobs   map[string]*Job       // by request ID
	coming map[string]*announced // upcoming jobs whose nodes this agent has told to prefetch, by job name
	ends   recentEnds
}

// errStopped ends jobs when the agent does.
var errStopped = errors.New("the agent is being stopped")

// New makes a swarm that answers peers' range requests from blobs. Nothing listens yet.
func New(o Options, blobs peer.Source) *Swarm {
	sw := &Swarm{
		o: o, Log: telemetry.New(o.Name, o.Log, o.Audit), Cache: blob.NewCache(o.Store), Backoff: new(backoff.Table),
		jobs: map[string]*Job{}, coming: map[string]*announced{},
		Tasks: newTasks(o), Owner: noOwner{}, began: time.Now(),
	}
	sw.ctx, sw.cancel = context.WithCancelCause(context.Background())
	sw.disk = &diskShare{swarm: sw, cache: o.Store, wake: make(chan struct{}, 1)}
	settings := image.Options{Store: o.Store, SpanSize: o.SpanSize, NoIndex: o.NoIndex, IndexLocation: o.IndexLocation, Tool: o.Tool, Log: o.Log}
	sw.Node = cluster.New(cluster.Options{
		Name: o.Name, Client: peer.NewClient(o.Network, o.Peer), Server: peer.NewServer(o.Network, blobs, o.Serve),
		Log: sw.Log, Timeout: o.Ask, Port: o.Port, Networks: o.Data, Seed: o.Seed, Scheduler: o.Scheduler,
	})
	sw.Authz = authz.New(sw.Node, sw.Cache)
	sw.Catalog = catalog.New(catalog.Options{
		Node: sw.Node, Cache: sw.Cache, Authz: sw.Authz, Repository: o.Repository, Allowed: o.Images, Secrets: sw.secretsFor,
		Quorum: map[indexer.Trust]int{indexer.TrustBuilder: 1, indexer.TrustTwo: 2}[o.Trust],
	})
	sw.Resolver = resolve.New(sw.ctx, resolve.Options{
		Node: sw.Node, Authz: sw.Authz, Catalog: sw.Catalog, Image: settings, Repository: o.Repository,
		Allowed: o.Images, Approve: o.Approve, PolicyName: o.PolicyName,
		Group: o.Group, ExitCode: o.ExitCode, TrustsSelf: o.Trust == indexer.TrustSelf, TrustAttached: o.TrustAttached,
	})
	sw.Transfers = transfer.New(transfer.Options{
		Node: sw.Node, Cache: sw.Cache, Authz: sw.Authz, Backoff: sw.Backoff, Repository: o.Repository,
		Serves: sw.Tasks.serves, Requests: o.Requests, RetryFor: o.Patience, PlanWait: o.Introduce,
		Busy: sw.Tasks.busy, Budget: sw.Tasks.budget,
	})
	sw.Indexer = indexer.New(indexer.Options{
		Node: sw.Node, Cache: sw.Cache, Transfers: sw.Transfers, Trust: o.Trust, Image: settings,
	})
	sw.History = history.New(sw.Node, filepath.Join(o.Store.Dir(), "state", "history"), sw.Records)
	sw.handle()
	return sw
}

// Listen starts to answer peers.
func (sw *Swarm) Listen() error {
	for _, addr := range sw.o.Listen {
		if err := sw.Node.Listen(addr); err != nil {
			return fmt.Errorf("listen for other agents: %w", err)
		}
	}
	return nil
}

// Context ends with Stop.
func (sw *Swarm) Context() context.Context { return sw.ctx }

// Go runs f in the background, unless the swarm has stopped. Stop waits for it.
func (sw *Swarm) Go(f func()) { sw.work.Go(f) }

// Draining reports whether Drain has been called.
func (sw *Swarm) Draining() bool { return sw.draining.Load() }

// Drain refuses new jobs, and gives the running ones time to become ready.
func (sw *Swarm) Drain() {
	sw.draining.Store(true)
	running := slices.DeleteFunc(sw.Jobs(), func(j *Job) bool {
		isCompletePrefetch := !j.Owned() && j.Plan() != nil && j.Session.Complete() // it only waits for its job
		isUnresolvedPrefetch := !j.Claimed() && j.Plan() == nil
		return j.Progress.State().Done() || isCompletePrefetch || isUnresolvedPrefetch
	})
	if len(running) > 0 {
		sw.Log.Info("draining", "stages", len(running), "for", sw.o.Drain)
	}
	ctx, cancel := context.WithTimeout(sw.ctx, sw.o.Drain)
	defer cancel()
	for _, j := range running {
		_, _ = j.Until(ctx, control.HostState.Done)
	}
}

// Stop ends all jobs' work, and waits for it.
func (sw *Swarm) Stop() {
	sw.mu.Lock() // a job that has found sw.ctx alive must still get to run
	sw.cancel(errStopped)
	sw.mu.Unlock()
	sw.work.Close()
	sw.Resolver.Close()
}

// Close closes the peer connections and releases what the stopped jobs hold. Their consumers keep the images.
func (sw *Swarm) Close() {
	sw.Node.Close()
	sw.retiring.Close()
	for _, j := range sw.Jobs() {
		j.release()
	}
}

// Holdings lists this node's keys for the holder directory. Of a large job, only the first nodes announce at once.
func (sw *Swarm) Holdings() (keys []ztoc.Digest, crowded bool) {
	jobs := sw.Jobs()
	keys = sw.Catalog.Keys(sw.Transfers.Layers())
	leftCrowd := sw.leftCrowd.Swap(false)
	return keys, leftCrowd || len(jobs) > 0 && !slices.ContainsFunc(jobs, func(j *Job) bool {
		p := j.Plan()
		return p == nil || p.Me < cluster.EnoughHolders
	})
}
