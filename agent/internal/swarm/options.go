package swarm

import (
	"context"
	"log/slog"
	"net/netip"
	"time"

	"github.com/muster-hpc/muster/agent/internal/swarm/indexer"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/peer"
)

// Options configure a Swarm. They mean the same as in agent.Options, which also has their defaults.
type Options struct {
	Name       string
	Store      *store.Store
	Repository func(ref string, secret map[string]string) (origin.Repository, error)
	Images     func(ref string) error
	PolicyName func() string
	Approve    func(ctx context.Context, img origin.Image, uid uint32) error
	JobRuns    func(ctx context.Context, node string, uid uint32, names []string) bool
	MayStageOn func(ctx context.Context, uid uint32, nodes []string) error
	Admins     []uint32

	Network         peer.Network
	Listen          []string
	Port            int
	Data            []netip.Prefix
	Seed, Scheduler func(host string) bool
	Group           func(host string) string
	Peer            peer.ClientOptions
	Serve           peer.ServerOptions

	SpanSize      int64
	NoIndex, Push bool
	Trust         indexer.Trust
	TrustAttached bool
	Tool          string
	IndexLocation origin.IndexLocation

	// PrestageRoom, if set, must accept the bytes that prestaging an image would add to the cache.
	PrestageRoom func(bytes int64) error
	// TrimUserCache is that of agent.Options.
	TrimUserCache func(ctx context.Context, dir string, bytes int64) error

	FetchOn, ServeOthers bool
	BusyCPU              int
	BusyBandwidth        int64

	Requests                                int
	Patience, Introduce, Absent, Ask, Drain time.Duration

	ExitCode   func(error) int
	Log, Audit *slog.Logger
}
