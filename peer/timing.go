package peer

import "time"

// The durations of the range and RPC protocols. Those that others depend on are exported, and the agent's policy package
// tests how they relate to its own.
const (
	// Beat is how often a parent that has nothing to send says that it lives.
	Beat = 500 * time.Millisecond
	// HoldBack is the longest that one frame of prefetch is held back for demand, by the parent before it writes and by the
	// child before it reads. Without a limit a stream of demand would starve the stage. On a fast link the delay is shorter.
	HoldBack = 10 * time.Millisecond
	// DefaultStall is the default of ClientOptions.Stall and ClientOptions.Window.
	DefaultStall = 2 * time.Second
	// DefaultMinRate is the default of ClientOptions.MinRate, in bytes per second.
	DefaultMinRate = 64 << 10
	// MaxExcused is how often one read extends Stall or Window because the reading node is starved.
	MaxExcused = 3
)

// Connections.
const (
	defaultDial    = 3 * time.Second  // see TCPOptions.Dial
	defaultKeep    = 30 * time.Second // see ClientOptions.Keep
	defaultAccept  = 10 * time.Second // see ServerOptions.Accept
	greetTimeout   = 5 * time.Second  // for each step before a connection's first request
	refusalTimeout = time.Second      // for a refused child to read why
	acceptRetry    = 50 * time.Millisecond

	// decide is how long a Source may think about a demand request before the answer is ErrBusy: whoever can wait asks again.
	decide = 40 * time.Millisecond
	// opening is how long a Source may think about a Want with Prefetch priority (it may have to learn of the plan first).
	opening = 30 * time.Second
)

// RPCs.
const (
	defaultTimeout = 5 * time.Second  // see Question.Timeout
	tellWithin     = 30 * time.Second // for a host to send its request
	rpcIdle        = time.Minute      // after which a connection is closed
	rpcConnect     = 3 * time.Second

	// The pause between attempts to connect grows from the first value to the second.
	minReconnect = 100 * time.Millisecond
	maxReconnect = 2 * time.Second
)

// The holder directory.
const (
	defaultTTL = 5 * time.Minute // see Directory.TTL
	maxTTL     = time.Hour       // that an announcement may promise
	sweepEvery = 10 * time.Second
)
