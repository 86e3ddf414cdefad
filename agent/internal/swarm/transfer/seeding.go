package transfer

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// seeding tracks whether this node has stopped seeding. Children that exclude a slow parent notify it. A slow child
// finds everyone slow, so it takes a quorum (planner.StepsBack). The node then withdraws its promises and takes its
// own share from the backup seeds, instead of fetching it from the registry a second time.
type seeding struct {
	*members
	blobs []*blob.Handle

	abandoned atomic.Bool // the job has failed here
	stopped   chan struct{}
	advanced  atomic.Int64 // Unix nanoseconds when others last had some of this node's share
	resumed   atomic.Bool  // they took too long

	mu      sync.Mutex
	reports map[int]bool // children that find this node slow
}

func newSeeding(m *members, blobs []*blob.Handle) *seeding {
	return &seeding{members: m, blobs: blobs, stopped: make(chan struct{}), reports: map[int]bool{}}
}

// delegates reports whether a fetch is left to the backup seeds. On-demand reads never are.
func (g *seeding) delegates(ctx context.Context) bool {
	return await.Closed(g.stopped) && !g.resumed.Load() && fetch.Priority(ctx) == ztoc.Prefetch && g.hasBackup()
}

// hasBackup is false if this node has left all the others, as when the network between them is slow.
func (g *seeding) hasBackup() bool {
	for node := range g.Plan.Nodes {
		if !g.unusable(node) {
			return true
		}
	}
	return false
}

func (g *seeding) advance() { g.advanced.Store(time.Now().UnixNano()) }

func (g *seeding) overdue() bool {
	return time.Since(time.Unix(0, g.advanced.Load())) > policy.DelegateTimeout
}

func (g *seeding) reportedSlow(by int) {
	children := map[int]bool{}
	for t := range g.Plan.Trees() {
		for c := range g.Plan.Children(t, g.Plan.Me) {
			children[c] = true
		}
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	if children[by] && !g.Is(by, cluster.Excluded) {
		g.reports[by] = true
	}
	if !await.Closed(g.stopped) && planner.StepsBack(len(g.reports), len(children)) {
		g.advance()
		close(g.stopped)
		g.log.Warn("this node is slow and stops seeding", "reports", len(g.reports), "children", len(children))
		g.wakeChildren()
	}
}

// abandon tells waiting peers that no more pieces will come from this node.
func (g *seeding) abandon() {
	g.abandoned.Store(true)
	g.wakeChildren()
}

// forwards reports whether peers may wait for pieces from this node.
func (g *seeding) forwards() bool {
	return g.ctx.Err() == nil && !g.abandoned.Load() && !await.Closed(g.stopped)
}

func (g *seeding) wakeChildren() {
	for _, h := range g.blobs {
		h.Notify(h.Whole())
	}
}
