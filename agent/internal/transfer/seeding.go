package transfer

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/internal/await"
	"github.com/muster-hpc/muster/agent/internal/cluster"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// delegateTimeout is how long a node that has stopped seeding waits for others to have any of its share.
const delegateTimeout = 15 * time.Second

// seeding tracks whether this node has stopped seeding. Children that exclude a slow parent notify it. A slow child
// finds everyone slow, so it takes a quorum (planner.StepsBack). The node then withdraws its promises and takes its
// own share from the backup seeds, instead of fetching it from the registry a second time.
type seeding struct {
	stopped  chan struct{}
	advanced atomic.Int64 // Unix nanoseconds when others last had some of this node's share
	resumed  atomic.Bool  // they took too long

	mu      sync.Mutex
	reports map[int]bool // children that find this node slow
}

// delegates reports whether a fetch is left to the backup seeds. On-demand reads never are.
func (g *seeding) delegates(ctx context.Context) bool {
	return await.Closed(g.stopped) && !g.resumed.Load() && fetch.Priority(ctx) == ztoc.Prefetch
}

func (g *seeding) advance() { g.advanced.Store(time.Now().UnixNano()) }

func (g *seeding) overdue() bool {
	return time.Since(time.Unix(0, g.advanced.Load())) > delegateTimeout
}

// StoppedSeeding is closed when other nodes have taken over this node's work.
func (s *Session) StoppedSeeding() <-chan struct{} { return s.seeding.stopped }

func (s *Session) reportedSlow(by int) {
	children := map[int]bool{}
	for t := range s.Plan.Trees() {
		for c := range s.Plan.Children(t, s.Plan.Me) {
			children[c] = true
		}
	}
	g := &s.seeding
	g.mu.Lock()
	defer g.mu.Unlock()
	if children[by] && !s.Is(by, cluster.Excluded) {
		g.reports[by] = true
	}
	if !await.Closed(g.stopped) && planner.StepsBack(len(g.reports), len(children)) {
		g.advance()
		close(g.stopped)
		s.log.Warn("this node is slow and stops seeding", "reports", len(g.reports), "children", len(children))
		s.wakeChildren()
	}
}

// Abandon tells waiting peers that no more pieces will come from this node.
func (s *Session) Abandon() {
	s.abandoned.Store(true)
	s.wakeChildren()
}

// forwards reports whether peers may wait for pieces from this node.
func (s *Session) forwards() bool {
	return s.ctx.Err() == nil && !s.abandoned.Load() && !await.Closed(s.seeding.stopped)
}

func (s *Session) wakeChildren() {
	for _, h := range s.Blobs {
		h.Notify(h.Whole())
	}
}
