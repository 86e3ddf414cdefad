package policy

import (
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// Each pair says that one duration must be shorter than another, and what goes wrong otherwise.
func TestRelations(t *testing.T) {
	const (
		rpc   = Timeouts(3 * time.Second) // the default of agent.Options.Ask
		stall = peer.DefaultStall
	)
	for _, r := range []struct {
		short, long time.Duration
		otherwise   string
	}{
		{StarvedLag, planner.LookEvery, "a node misses reviews without counting as starved"},
		{StarvedLag, rpc.Probe(), "a probe times out on a node that does not count as starved"},
		{stall, StarvedFor, "starvation is forgotten before the timeout that it caused"},
		{rateWindow, StarvedFor, "starvation is forgotten before the measurement that it spoiled"},
		{StarvedFor, MaxGrace, "one late reaction uses up the whole grace"},
		{peer.MaxExcused * stall, MaxGrace, "a starved node waits longer for a stream than for a ping"},
		{(1 + peer.MaxExcused) * stall, planner.StallTimeout, "a starved node leaves a parent before it has tried a new stream"},
		{Standstill, StreamStall, "a reader waits for a prefetch for longer than a stream keeps its request"},
		{ClaimPoll, ClaimTimeout, "a process gives up on another's fetch before it has looked"},
		{MaxRetryPause, RejectTTL, "a corrupt range is given up for less than one pause"},
		{2 * peer.Beat, stall, "one late heartbeat ends a stream"},
		{stall, ForwardTimeout, "a waiting peer is given up sooner than a silent one"},
		{MaxThrottle + StartupSlack, ForwardTimeout, "a follower leaves a pull that only yields to a reader"},
		{ThrottlePoll, ThrottleTTL, "a pause outlasts its notification"},
		{ThrottleTTL, MaxThrottle, "a pause cannot be renewed"},
		{MaxThrottle, rateWindow, "a pause fills a whole measurement of a forwarding peer"},
		{maxStartupWait + MaxThrottle, planner.StallTimeout, "children leave a seed that waits for the startup working set"},
		{DelegateTimeout, planner.StallTimeout, "children give up before a node resumes seeding"},
		{planner.StallTimeout, planner.BackgroundStallTimeout, "a budget makes a parent look stalled sooner"},
		{rateWindow, AvoidFor, "a slow holder is measured all the time"},
		{MinBusyPause, rpc.Busy(), "a read from a busy peer is not repeated"},
		{rpc.Busy() + MaxBusyPause, time.Duration(rpc), "a busy peer looks unresponsive"},
		{time.Duration(rpc) + stall, rpc.Proxy(0), "a reader gives up before a root has tried a second source"},
		{rpc.Proxy(0) + stall, rpc.Proxy(1), "a node gives up before its parent has failed over"},
		{rpc.Hashes(1<<30) + RepairPoll, RepairWait(1<<30, 1), "a second node rebuilds a layer while the first is hashing it"},
		{RepairWait(0, 1), RepairWait(0, 2), "all nodes rebuild a layer at once"},
		{MaxBudgetWait + peer.Beat, stall, "a holder that waits for its budget looks silent"},
		{BudgetSample, MaxBudgetWait, "a wait ends before the budget has been refilled"},
		{2 * rpc.Pulls(), time.Duration(rpc), "seeds give up on a resolver that asks the pull directory twice"},
		{PullBatch, PullTTL, "a batch cannot follow the previous one"},
		{MaxReportedPause, MaxPause, "a faulty peer can pause this node all the time"},
		{DefaultPause, MaxPauseWait, "a job does not wait out the default pause"},
		{3 * (SeedLeaseRenewal + time.Duration(rpc)), SeedLeaseTTL, "two lost renewals end a job on its seed"},
		{SeedRetry + time.Duration(rpc), rpc.Seeds(), "a silent seed is not tried again"},
		{ForwardTimeout, LeaseTTL, "a lease expires while its holder may still wait"},
	} {
		if r.short >= r.long {
			t.Errorf("%v is not shorter than %v: %s", r.short, r.long, r.otherwise)
		}
	}
	if peer.DefaultMinRate >= minBackgroundRate {
		t.Error("a stream ends as too slow at a rate that is enough in the background")
	}
	if minBackgroundRate >= MinBudgetRate {
		t.Error("a holder is left in the background for keeping to its budget")
	}
	if minBackgroundRate >= planner.KeepUpRate || planner.KeepUpRate >= assumedRegistryRate {
		t.Error("the rates needed in the background, of a pull and of a holder are not in ascending order")
	}
}

func TestWindow(t *testing.T) {
	near, far, slow := Link{Near: true}, Link{RoundTrip: 3e6}, Link{RoundTrip: 64 << 10}
	for name, tc := range map[string]struct {
		link                  Link
		run                   int64
		seeds, requests, want int
	}{
		"nearby":                 {near, 8 << 20, 2, 8, 2},
		"distant":                {far, 8 << 20, 2, 8, 6},
		"slow link":              {slow, 8 << 20, 2, 8, 2},
		"short runs":             {slow, 64 << 10, 2, 8, 6},
		"short runs, unmeasured": {Link{}, 64 << 10, 2, 8, 6},
		"many seeds":             {far, 8 << 20, 16, 8, 4},
		"ramp":                   {Link{Ramp: 40}, 8 << 20, 1, 32, 24},
		"ramp, the site's limit": {Link{Ramp: 40}, 8 << 20, 1, 4, 3},
		"ramp, the job's limit":  {Link{Ramp: 40}, 8 << 20, 16, 32, 4},
		"few requests":           {far, 8 << 20, 2, 4, 3},
	} {
		if got := tc.link.Window(tc.run, tc.seeds, tc.requests); got != tc.want {
			t.Errorf("%s: %d requests in flight, want %d", name, got, tc.want)
		}
	}
}

func TestRateOfStarvedNodeIsDiscarded(t *testing.T) {
	now := time.Now()
	for _, starved := range []bool{false, true} {
		var r Rate
		if r.Add(1e6, rateWindow/2) || !r.Add(1e6, rateWindow/2) {
			t.Fatal("a measurement is not due after one window")
		}
		r.Settle(now, starved)
		if r.Below(now, 1e6) == starved || r.Below(now, 1e5) || r.Below(now.Add(AvoidFor), 1e6) {
			t.Errorf("starved %v: %+v", starved, r)
		}
	}
}

// describe prints choices, with nodes of the plan by their rank in tree 0.
func describe(p *planner.Plan, list []Choice) string {
	var words []string
	for _, c := range list {
		name := [...]string{"registry", "cached", "seed", "ancestor", "holder", "slow", "pull", "resolver"}[c.Kind]
		switch c.Kind {
		case Registry:
		case Cached, Seed, Ancestor, Resolver:
			name += strconv.Itoa(p.Rank(0, c.Index))
		default:
			name += strconv.Itoa(c.Index)
		}
		words = append(words, name)
	}
	return strings.Join(words, " ")
}

func TestSources(t *testing.T) {
	spec := &planner.JobSpec{Planner: planner.Version, Job: "job", Manifest: ztoc.DigestOf(nil)}
	spec.Blobs = []planner.Blob{{BlobRef: ztoc.BlobRef{Digest: ztoc.DigestOf(nil), Size: 64 << 20}, Kind: planner.Layer}}
	for _, name := range []string{"a", "b", "c"} {
		spec.Hosts = append(spec.Hosts, planner.Host{Name: name, Addr: name + ":1", Seed: name != "c"})
	}
	p, err := planner.New(spec)
	if err != nil {
		t.Fatal(err)
	}
	now, ranked := time.Now(), p.Upstream(0, func(int) bool { return false })
	slow := Outside{Rate: Rate{perSecond: 1e6, measured: now}}
	one, two := []Outside{{}}, []Outside{{}, {}}
	for name, tc := range map[string]struct {
		rank, excluded int   // this node, and one other than the root
		unresponsive   []int // nodes of the plan
		node           Node
		layer          Layer
		need           Need
		want           string
	}{
		"root":                  {node: Node{Seed: true}, want: "registry"},
		"resolver has read it":  {node: Node{Seed: true}, layer: Layer{Resolvers: ranked[1:2]}, want: "resolver1 registry"},
		"backup seed":           {rank: 1, node: Node{Seed: true}, want: "cached0 cached2 registry"},
		"dead root":             {rank: 1, unresponsive: ranked[:1], node: Node{Seed: true}, want: "cached2 registry"},
		"dead resolver":         {unresponsive: ranked[1:2], node: Node{Seed: true}, layer: Layer{Resolvers: ranked[1:2]}, want: "registry"},
		"dead peer in outage":   {unresponsive: ranked[1:2], node: Node{Seed: true, RegistryDown: true}, want: "cached1 cached2 seed1 registry"},
		"no route":              {rank: 2, layer: Layer{Holders: []Outside{slow}}, want: "slow0 cached0 cached1 seed0 seed1"},
		"excluded comes last":   {excluded: 1, want: "cached2 cached1 seed1"},
		"late root":             {node: Node{Seed: true, StartedLate: true}, want: "cached1 cached2 registry"},
		"stopped seeding":       {node: Node{Seed: true, Delegating: true}, layer: Layer{Holders: one}, want: "cached1 cached2"},
		"backups are overdue":   {node: Node{Seed: true, Delegating: true, Overdue: true}, want: "cached1 cached2 registry"},
		"holders in turn":       {node: Node{Seed: true}, layer: Layer{Holders: two, Turn: 1}, want: "holder1 holder0 registry"},
		"holder before pull":    {node: Node{Seed: true}, layer: Layer{Holders: one, Pulls: one}, want: "holder0 pull0 registry"},
		"crowd":                 {node: Node{Seed: true}, layer: Layer{Holders: one, Pulls: one, Position: crowd}, want: "pull0 holder0 registry"},
		"corrupt data":          {node: Node{Seed: true}, layer: Layer{Holders: one, Pulls: one, Suspect: true}, want: "registry"},
		"slow peers":            {node: Node{Seed: true}, layer: Layer{Holders: []Outside{slow}, Pulls: []Outside{slow}}, want: "registry"},
		"slower registry":       {node: Node{Seed: true}, layer: Layer{Holders: []Outside{slow}}, need: Need{RegistryRate: 5e5}, want: "holder0 registry"},
		"slow in background":    {node: Node{Seed: true}, layer: Layer{Holders: []Outside{slow}}, need: Need{Background: true}, want: "holder0 registry"},
		"reader in background":  {node: Node{Seed: true}, layer: Layer{Holders: []Outside{slow}}, need: Need{Background: true, Demand: true}, want: "registry"},
		"slow holder in outage": {excluded: 1, node: Node{Seed: true, RegistryDown: true}, layer: Layer{Holders: []Outside{slow}}, want: "slow0 cached2 cached1 registry"},
	} {
		n := tc.node
		n.Plan, n.Me, tc.need.Bytes = p, ranked[tc.rank], planner.DefaultRun
		n.Excluded = func(i int) bool { return tc.excluded > 0 && i == ranked[tc.excluded] }
		n.Unresponsive = func(i int) bool { return slices.Contains(tc.unresponsive, i) }
		if got := describe(p, n.Sources(now, 0, tc.layer, tc.need)); got != tc.want {
			t.Errorf("%s: %s, want %s", name, got, tc.want)
		}
	}
	for excluded, want := range map[int]string{-1: "cached1 cached0 cached1 resolver1", ranked[1]: "cached1 cached0"} {
		n := Node{Plan: p, Me: ranked[2], Excluded: func(i int) bool { return i == excluded }}
		if got := describe(p, n.Metadata(0, ranked[1:2], ranked[1])); got != want {
			t.Errorf("metadata without node %d: %s, want %s", excluded, got, want)
		}
	}
}
