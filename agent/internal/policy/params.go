package policy

import (
	"time"

	"github.com/muster-hpc/muster/planner"
)

// The durations and rates of the transfer path. The packages below the agent cannot import this one: those that the
// simulator needs too are in planner/timing.go, and those of the protocol in peer/timing.go.
// TestRelations states how they depend on each other and on the protocol's.

// Starvation. A node measures how late it reacts to a timer and to I/O.
const (
	StarvedLag = 100 * time.Millisecond // from this delay on, it is starved
	StarvedFor = 4 * time.Second        // and remains so for this long
	MaxGrace   = 8 * time.Second        // the most that it then adds to the timeout of a peer
	MaxStretch = 3                      // the largest factor by which it extends the short timeout of a lookup
)

// Peers.
const (
	ForwardTimeout     = 10 * time.Second // without data, from a peer that is waiting for that data itself
	StreamIdle         = time.Second      // a finished stream is kept for the next range, which saves a TLS handshake
	MaxTimeouts        = 2                // that a parent is forgiven
	MaxStarvedTimeouts = 8                // while this node is starved

	// The pause before a request to a busy peer is repeated doubles from the first value to the second.
	MinBusyPause = 5 * time.Millisecond
	MaxBusyPause = time.Second

	AvoidFor      = 30 * time.Second // a peer that failed, refused or was slow then gets another chance
	SlowFor       = time.Hour        // a node that had to stop seeding is a leaf in new plans
	QuarantineFor = 24 * time.Hour   // a node that built a wrong index may not resolve or index
)

// Holders and earlier pulls. Rates are bytes per second and request.
const (
	rateWindow          = 3 * time.Second // of waiting, summed over requests, per measurement
	assumedRegistryRate = 20 << 20        // until it is measured
	minBackgroundRate   = 256 << 10       // enough while nobody is waiting
	trickleRate         = 128 << 10       // of the registry; see Trickles
)

// The registry.
const (
	LinkTTL      = time.Hour       // of its measured latency and rate
	DefaultPause = 2 * time.Second // after a 429 without Retry-After
	SampleRetry  = time.Second     // between attempts of an access check during an outage

	// DelegateTimeout is how long a node that has stopped seeding waits for others to have any of its share.
	DelegateTimeout = 15 * time.Second
)

// Seeds outside a job.
const (
	SeedRetry        = 500 * time.Millisecond // between attempts to find one
	SeedLeaseRenewal = 2 * time.Second        // also the time within which a restarted seed resumes its work
	SeedLeaseTTL     = 30 * time.Second
	seedLeaseRate    = 200 // renewals per second from all nodes of a large job
)

// Rate limits of registries.
const (
	MinPause       = time.Second
	MaxPause       = 10 * time.Minute
	MaxPauseWait   = time.Minute // of a job for one pause; a registry that wants more says so again
	PauseJitter    = 500 * time.Millisecond
	UnreachableTTL = 10 * time.Second
	// Reports from peers pause requests for at most MaxReportedPause in each MaxPause, so a faulty peer cannot cut this
	// node off. Ignoring a true report costs the registry one request.
	MaxReportedPause = time.Minute
)

// The holder and pull directories.
const (
	HolderTTL       = 3 * time.Minute // of an announcement; it is repeated three times as often
	MaxHolderRest   = time.Hour       // until a node checks again whether enough others announce a key
	minHolderLookup = 500 * time.Millisecond

	// PullBatch is how long arrivals are added to one tree. Pulls do not report their end, so a new tree starts
	// afterwards, and only its root finds out whether the previous one is still there.
	PullBatch = time.Minute
	PullTTL   = time.Hour // since a key's last arrival
)

// The budget for background work.
const (
	MinBudgetRate = 4 << 20                // bytes per second that pass in any case, so that images always complete
	MaxBudgetWait = 500 * time.Millisecond // in the queue, per step
	BudgetSample  = 50 * time.Millisecond
	BudgetBurst   = 250 * time.Millisecond // of all cores, and of the bandwidth
	MaxBudgetDebt = 10 * time.Second       // of the share; foreground work is charged too, and should soon be forgotten

	ReaderTTL = 2 * time.Second // after a miss in a raw file, its job counts as waiting for the download
)

// Prefetch yields to readers.
const (
	ThrottleTTL  = 500 * time.Millisecond // of one notification that a reader waits for the registry
	MaxThrottle  = 2 * time.Second        // in a row; the same time must pass before it is available again
	ThrottlePoll = 5 * time.Millisecond

	StartupSlack   = 2 * time.Second // how much longer than expected a piece that is on its way is waited for
	maxStartupWait = 20 * time.Second
	orderedStart   = 5 * time.Second // see IsAhead

	ReadAheadTimeout = planner.BackgroundStallTimeout // read-ahead waits this long for the download to deliver it
)

// The fetch chain.
const (
	DefaultPatience = 5 * time.Minute // see fetch.Options.Patience

	// The pause before a temporary error is tried again is half as long as the error has lasted, within these bounds.
	MinRetryPause = 100 * time.Millisecond
	MaxRetryPause = 5 * time.Second

	ClaimPoll    = 10 * time.Millisecond // while another process of the node fetches a range
	ClaimTimeout = 10 * time.Second      // without data from that process; see fetch.Options.Yield

	// StreamStall is how long a stream may wait for its reader before it gives up its request. Otherwise readers that
	// wait for each other's streams would wait forever.
	StreamStall = 2 * time.Second
	// Standstill is how long a reader waits without data for a patient prefetch before it fetches the range itself.
	Standstill = 50 * time.Millisecond

	DistantLatency = 10 * time.Millisecond // from which fetching more than was requested pays off
	ReopenEvery    = 5 * time.Second       // a cache that has refused a blob is asked again
	RejectTTL      = 30 * time.Second      // a range that kept arriving corrupt is then tried again
)

// Repair.
const (
	RepairPoll  = 300 * time.Millisecond
	repairTurn  = 10 * time.Second
	minHashRate = 200 << 20 // bytes per second
)

// The mirror.
const (
	LeaseTTL    = time.Minute
	ManifestTTL = 5 * time.Second  // of the answer for a digest; long enough for nodes that pull together
	SuspectTTL  = 10 * time.Minute // a blob that arrived corrupt comes from the registry only
)

// Timeouts derives the other timeouts from that of a short RPC, which is a setting.
type Timeouts time.Duration

// Probe is for a request that only saves work, and that the download waits for.
func (t Timeouts) Probe() time.Duration { return time.Duration(t) / 15 }

// Ping is how long a peer whose stream has timed out has to answer.
func (t Timeouts) Ping() time.Duration { return time.Duration(t) / 6 }

// Holders is for a look-up in the holder directory, which a download waits for.
func (t Timeouts) Holders() time.Duration { return max(minHolderLookup, time.Duration(t)/6) }

// Pulls is for joining the pull directory. A job's seeds wait for that within one RPC to their resolver.
func (t Timeouts) Pulls() time.Duration { return time.Duration(t) / 3 }

// Busy is how long a read is repeated while the peer is busy, which usually means that it is still checking access.
func (t Timeouts) Busy() time.Duration { return time.Duration(t) / 4 }

// Manifest is for the mirror's fetch of a manifest, from a peer and then from the registry.
func (t Timeouts) Manifest() time.Duration { return 2 * time.Duration(t) }

// Proxy is for a peer that fetches on a reader's behalf, through so many further nodes. The one next to a fault gives
// up first.
func (t Timeouts) Proxy(hops int) time.Duration { return time.Duration(3+hops) * time.Duration(t) }

// Seeds is how long a job's resolver looks for a seed outside the job.
func (t Timeouts) Seeds() time.Duration { return 3 * time.Duration(t) }

// Hashes is for a peer that hashes a layer.
func (t Timeouts) Hashes(size int64) time.Duration { return time.Duration(t) + hashTime(size) }

func hashTime(size int64) time.Duration { return time.Duration(size/minHashRate) * time.Second }
