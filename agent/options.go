package agent

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"net/netip"
	"os"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/daemon/containerd"
	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/agent/internal/swarm"
	"github.com/muster-hpc/muster/agent/internal/swarm/indexer"
	"github.com/muster-hpc/muster/agent/internal/swarm/transfer"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/snapshotter"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/peer"
)

// Options configure an agent. Name, Store, Repository and Network are required.
type Options struct {
	Name    string // the scheduler's node name, as in the certificate
	Version string
	Store   *store.Store
	// Repository opens an image's repository. secret maps registry hosts to the user's "user:password"; with nil, the
	// agent's own credentials apply.
	Repository func(ref string, secret map[string]string) (origin.Repository, error)

	// Identity is the certificate whose expiry is monitored; nil: none.
	Identity *peer.Identity

	Network peer.Network
	Listen  []string // addresses for peers; the first is advertised
	Port    int      // of peers that are named without an address
	Gossip  *peer.GossipOptions
	Socket  string // for commands and mounts; empty: none
	Mounts  string // directory of mount points
	Metrics string // address of /metrics and /healthz; empty: none
	Mirror  MirrorOptions
	Admins  []uint32 // users besides root who may stage for others

	Data      []netip.Prefix           // networks in which peers' addresses are looked up; empty: all
	Seed      func(host string) bool   // nodes that can reach registries; nil: all. Must agree on all nodes
	Scheduler func(host string) bool   // nodes that may announce other nodes' jobs; nil: none
	Group     func(host string) string // a node's rack or leaf switch; nil: unknown

	SpanSize int64 // of layer indexes built here; 0: the default
	NoIndex  bool  // ignore indexes attached to images
	Trust    Trust // TrustTwo by default
	Push     bool  // attach built indexes to the image in its registry
	// TrustAttached uses attached indexes also for images that are named by their digest or approved by the policy.
	TrustAttached bool
	// IndexLocation has the indexes and startup profiles that outlive the nodes. The agent reads and writes it. May be nil.
	IndexLocation origin.IndexLocation
	Tool          string
	MountConf     MountConf
	Prestage      []string               // images to fetch at startup
	Images        func(ref string) error // the site's image policy; nil allows all
	// CheckPolicy, if not nil, returns an error if Approve would refuse every image.
	CheckPolicy func() error
	// PolicyName, if not nil, names what Approve applies. Unless it is empty, nodes with the same name share a job's verdict.
	PolicyName func() string
	// Approve, if not nil, can refuse a user's image. The node that resolves it for a job calls Approve before any layer is fetched.
	Approve func(ctx context.Context, img origin.Image, uid uint32) error
	// JobRuns, if not nil, asks the scheduler whether any of some jobs is running, before their stage gives way.
	JobRuns func(ctx context.Context, node string, uid uint32, names []string) bool
	// MayStageOn, if not nil, can refuse an ordinary user's request to stage an image on other nodes.
	MayStageOn func(ctx context.Context, uid uint32, nodes []string) error
	// TrimUserCache, if not nil, tries to evict that many unused bytes from a user's cache on the store's disk. It is called when a job
	// would not fit otherwise. With 0 bytes, it trims the cache to its share of the disk, whatever quota its user has set.
	TrimUserCache func(ctx context.Context, dir string, bytes int64) error
	// OwnerCredentials, if not nil, returns a user's credentials for an image of a job that the previous agent left without any.
	OwnerCredentials func(ctx context.Context, job, image string, uid, gid uint32) map[string]string
	// PrestageLogin returns the credentials for an image of Prestage. Nil: none.
	PrestageLogin func(ctx context.Context, image string) (map[string]string, error)
	// FileSecret, if not nil, returns the secret with which Repository uses the credentials in the node's private files, such as
	// client keys. It is added to the requests of containerd and of prestaging.
	FileSecret func(image string) map[string]string
	// NodeCredentials, if not nil, returns the node's current credentials for an image. They are used for prestaging, and to
	// complete containerd's images.
	NodeCredentials func(ctx context.Context, image string) (map[string]string, error)
	RequireLazy     bool              // fail containerd's pulls that cannot be mounted lazily
	Trees           snapshotter.Trees // where containerd's layers may already be unpacked
	Unpack          []string          // repositories whose images containerd unpacks itself
	DiskLimit       int               // percent of the disk above which the cache is reduced; 0: none
	Spare           time.Duration     // how long a mount is kept for the same user's next job; 0: not at all
	// While a job's tasks run, FetchOn keeps prefetch going and ServeOthers keeps serving other jobs' nodes.
	// 'muster agent' sets both by default.
	FetchOn, ServeOthers bool
	BusyCPU              int   // percent of all cores for that work, besides idle time. Default 1
	BusyBandwidth        int64 // its disk and network traffic in bytes per second. Default 1 GB

	Requests  int           // concurrent registry requests per job. Default 32
	Patience  time.Duration // how long a failing registry is retried. Default 1 minute
	Introduce time.Duration // how long a peer's request for an unknown plan waits for it. Default 500 ms
	Absent    time.Duration // how long Stage waits for an unreachable node. Default 30 s
	Ask       time.Duration // timeout of a short peer RPC. Default 3 s
	Drain     time.Duration // how long shutdown waits for running operations. Default 20 s
	Peer      peer.ClientOptions
	Serve     peer.ServerOptions

	ExitCode func(error) int // of errors returned to commands; nil: 1
	Log      *slog.Logger
	Audit    *slog.Logger // one line per staging operation, denial and push; nil: Log
}

// Trust says which layer indexes are cached for later jobs. An index decides what a mount shows, and no digest in the
// image covers it. One that is not cached is valid only for the job that it was built for.
type Trust string

// The values of Trust.
const (
	TrustBuilder Trust = "builder" // one node builds it, and all trust that node
	TrustTwo     Trust = "two"     // a second node confirms it after staging; if they differ, each node checks it
	TrustSelf    Trust = "self"    // every node builds its own
)

// MirrorOptions configure the registry mirror.
type MirrorOptions struct {
	Listen   string // a loopback address; empty: none
	Registry string // for requests that name none. Default docker.io
	// Repository opens "registry/name" with a client's credentials. It should fail fast, because the client can use the
	// registry itself. Nil: nothing is fetched for mirror clients, on this node or others.
	Repository func(name string, c origin.Credential) (origin.Repository, error)
}

// MountConf configures the processes of mounts.
type MountConf struct {
	Quota        int64 // of the store
	AllowNetwork bool
	Log          *os.File `json:"-"` // nil: none
	SELinux      string
}

func (o Options) withDefaults() Options {
	o.Patience = cmp.Or(max(o.Patience, 0), time.Minute)
	o.Introduce = cmp.Or(max(o.Introduce, 0), 500*time.Millisecond)
	o.Absent = cmp.Or(max(o.Absent, 0), 30*time.Second)
	o.Ask = cmp.Or(max(o.Ask, 0), 3*time.Second)
	o.Drain = cmp.Or(max(o.Drain, 0), 20*time.Second)
	o.Requests = cmp.Or(max(o.Requests, 0), policy.NodeRequests)
	o.BusyCPU, o.BusyBandwidth = cmp.Or(max(o.BusyCPU, 0), 1), cmp.Or(max(o.BusyBandwidth, 0), 1e9)
	o.Peer.Demand = cmp.Or(max(o.Peer.Demand, 0), transfer.DemandConns)
	o.Trust = cmp.Or(o.Trust, TrustTwo)
	o.Log = cmp.Or(o.Log, slog.New(slog.DiscardHandler))
	o.Audit = cmp.Or(o.Audit, o.Log)
	o.Seed, o.Scheduler, o.Group = orAlways(o.Seed, true), orAlways(o.Scheduler, false), orAlways(o.Group, "")
	o.Images, o.ExitCode = orAlways(o.Images, nil), orAlways(o.ExitCode, control.CodeOther)
	return o
}

func orAlways[A, R any](f func(A) R, result R) func(A) R {
	if f == nil {
		return func(A) R { return result }
	}
	return f
}

// newSwarm makes a swarm that answers peers' range requests from blobs. Nothing listens yet.
func newSwarm(o Options, blobs peer.Source) (*swarm.Swarm, error) {
	if o.Name == "" || o.Store == nil || o.Repository == nil || o.Network == nil {
		return nil, errors.New("agent: a name, a store, repositories and a network are needed")
	}
	o = o.withDefaults()
	return swarm.New(swarm.Options{
		Name: o.Name, Store: o.Store, Repository: o.Repository, Images: o.Images, Admins: o.Admins,
		Network: o.Network, Listen: o.Listen, Port: o.Port, Data: o.Data, Peer: o.Peer, Serve: o.Serve,
		Approve: o.Approve, PolicyName: o.PolicyName,
		MayStageOn: o.MayStageOn, JobRuns: o.JobRuns, Seed: o.Seed, Scheduler: o.Scheduler, Group: o.Group,
		SpanSize: o.SpanSize, NoIndex: o.NoIndex, Push: o.Push, Trust: indexer.Trust(o.Trust), Tool: o.Tool,
		IndexLocation: o.IndexLocation,
		TrustAttached: o.TrustAttached,
		TrimUserCache: o.TrimUserCache,
		PrestageRoom:  func(bytes int64) error { return containerd.MakeRoom(o.Store, o.DiskLimit, bytes) },
		FetchOn:       o.FetchOn, ServeOthers: o.ServeOthers, BusyCPU: o.BusyCPU, BusyBandwidth: o.BusyBandwidth,
		Requests: o.Requests, Patience: o.Patience, Introduce: o.Introduce, Absent: o.Absent, Ask: o.Ask, Drain: o.Drain,
		ExitCode: o.ExitCode, Log: o.Log, Audit: o.Audit,
	}, blobs), nil
}
