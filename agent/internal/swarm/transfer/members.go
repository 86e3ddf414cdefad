package transfer

import (
	"context"
	"log/slog"
	"slices"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/progress"
	"github.com/muster-hpc/muster/agent/internal/swarm/ranges"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/interval"
	"github.com/muster-hpc/muster/internal/stopwatch"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// members are a job's nodes as this one sees them: which of them it avoids, and how it reaches the others. The parts
// of a session build on it, and it knows none of them.
type members struct {
	Plan     *resolve.Plan
	Progress *progress.Tracker

	node       *cluster.Node
	client     *ranges.Client // its Health is the job's scope
	log        *slog.Logger
	ctx        context.Context // of the job
	background await.Group
	slowParent atomic.Pointer[string] // the first that this node has left as too slow
	readsWait  stopwatch.Stopwatch    // runs while a program waits for data that this node lacks
}

func newMembers(ctx context.Context, node *cluster.Node, p *resolve.Plan, t *progress.Tracker) *members {
	hello := peer.Hello{Plan: p.ID, Rank: p.Me, Priority: ztoc.Prefetch, Grant: p.Token}
	return &members{
		Plan: p, Progress: t, node: node, log: node.Log.With("job", p.Spec.Job), ctx: ctx,
		client: &ranges.Client{Node: node, Hello: hello, Health: node.Health.Scope(), Progress: t},
	}
}

// Is reports whether a node is avoided for any of the reasons.
func (m *members) Is(node int, reasons ...cluster.Reason) bool {
	return m.client.Health.Is(m.Plan.Nodes[node].Name, reasons...)
}

func (m *members) excluded(node int) bool { return m.Is(node, cluster.Excluded) }

func (m *members) unusable(node int) bool { return node == m.Plan.Me || m.excluded(node) }

// usable filters out this node and the excluded ones.
func (m *members) usable(nodes []int) []int { return slices.DeleteFunc(nodes, m.unusable) }

// upstream lists the usable nodes that receive a tree's pieces first.
func (m *members) upstream(tree int) []int { return m.Plan.Upstream(tree, m.unusable) }

// named returns the numbers of some nodes, without this one.
func (m *members) named(names []string) (nodes []int) {
	for _, name := range names {
		if i := m.Plan.Host(name); i != m.Plan.Me {
			nodes = append(nodes, i)
		}
	}
	return nodes
}

func (m *members) cached(nodes ...int) (list []ranges.Source) {
	for _, i := range nodes {
		list = append(list, m.client.Cached(m.Plan.Nodes[i])...)
	}
	return list
}

// known is cached for one node that has the data.
func (m *members) known(node int) []ranges.Source {
	return []ranges.Source{m.client.Known(m.Plan.Nodes[node])}
}

// readFrom fills p from blob n at the given sources, bypassing the chain and the cache.
func (m *members) readFrom(ctx context.Context, sources []ranges.Source, n int, p []byte, off int64) error {
	q := ranges.Request{Digest: m.Plan.Spec.Blobs[n].Digest, Range: blob.Extent(p, off), Sources: ranges.Fixed(sources...)}
	_, err := m.client.ReadFull(ctx, q, p)
	return err
}

// SendPlan starts the job on a node that does not know it yet. Only the job's own nodes may.
func (m *members) SendPlan(ctx context.Context, node int) error {
	if m.Plan.IsOutside() {
		return peer.ErrNotHere
	}
	_, err := cluster.Ask(ctx, m.node, m.Plan.Nodes[node], peer.Begin, m.Plan.Encoded)
	return err
}

// exclude stops waiting for a node for the rest of the job, and reports whether that is new.
func (m *members) exclude(node int, why string, waited time.Duration) bool {
	name := m.Plan.Nodes[node].Name
	if !m.client.Health.Mark(name, cluster.Excluded) {
		return false
	}
	m.log.Warn("excluding a peer for the rest of the job", "host", name, "why", why, "waited", waited)
	m.node.Log.Excluded.Inc()
	m.Progress.Update(func(st *control.HostState) {
		st.Late = append(st.Late, control.LatePeer{Host: name, Why: why, Waited: waited, AfterReady: st.Done()})
	})
	return true
}

// blame excludes the source of corrupt data, if it is a peer.
func (m *members) blame(source int, attrs ...any) {
	if source >= 0 && source != m.Plan.Me {
		m.exclude(source, sentCorrupt, 0)
		m.node.Log.Audit("wrong-bytes", append(attrs, "job", m.Plan.Spec.Job, "source", m.Plan.Nodes[source].Name)...)
	}
}

// notify sends a notification without waiting for responses.
func (m *members) notify(n peer.Note, nodes ...int) {
	n.Plan = m.Plan.ID
	for _, i := range nodes {
		if i != m.Plan.Me {
			m.background.Go(func() { _, _ = cluster.Call(m.ctx, m.node, m.Plan.Nodes[i], peer.Tell, n) })
		}
	}
}

// inStartupSet reports whether most of r belongs to the startup working set.
func inStartupSet(b planner.Blob, r ztoc.Range) bool {
	in, _ := interval.Split([]ztoc.Range{r}, b.First)
	var bytes int64
	for _, part := range in {
		bytes += part.Len()
	}
	return 2*bytes > r.Len()
}
