package planner

import (
	"time"

	"github.com/muster-hpc/muster/ztoc"
)

// The durations and rates that agents and the simulator share. The agent's policy package has the others, and tests
// how they relate to these.
const (
	// LookEvery is the time from one review of a node's parents to the next.
	LookEvery = 200 * time.Millisecond
	// StallTimeout is how long a connected parent may send no data, whatever the others do.
	StallTimeout = 25 * time.Second
	// BackgroundStallTimeout replaces StallTimeout while nobody is waiting for the download.
	BackgroundStallTimeout = time.Minute
	// PollEvery is the time between two rounds of Plan.Polls.
	PollEvery = 500 * time.Millisecond
	// KeepUpRate, in bytes per second, is the least that a peer must deliver to be preferred to a slow registry.
	KeepUpRate = 2 << 20
)

// The Referee's rule. If it is too strict, briefly busy nodes are left and their pieces may be fetched twice. If it is
// too lax, one slow node holds up its descendants. docs/internals/trees.md gives the reasons for the values.
const (
	rateWindow = 800 * time.Millisecond

	// A parent is behind if it needs leaveFactor times as long as the next source and othersFactor times as long as most
	// other parents, and leaveGain more.
	leaveFactor  = 2
	othersFactor = 1.5
	leaveGain    = 2500 * time.Millisecond

	outpaceFactor = 4 // by which the registry must be faster than a parent's sending, where it is the only comparison

	maxLag           = 4400 * time.Millisecond // weighted time for which it may be behind
	depthDiscount    = 0.25                    // per hop from the root
	sendingWeight    = 0.2                     // times the square of how far it is behind
	maxSendingWeight = 4

	silentAfter  = 8 * time.Second    // without data; the limit on parents to leave then does not apply
	minNextRate  = 64 << 10           // bytes per second that any source is expected to deliver
	minElsewhere = 4 * ztoc.PieceSize // bytes from other sources that show that an only parent could be replaced
)

// Failover.
const (
	maxUpstream   = 16 // nodes at the top of a tree that are polled
	pollRounds    = 6
	maxAlternates = 2
)
