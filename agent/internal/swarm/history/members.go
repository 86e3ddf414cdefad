package history

import (
	"context"
	"errors"
	"io/fs"
	"maps"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/internal/statefile"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/peer"
)

const (
	keepMembers = 366 * 24 * time.Hour
	saveEvery   = 10 * time.Second // at most, while nodes come and go
	rejoinTime  = time.Minute      // after a restart, until gossip knows the live nodes again
)

// lastSeen remembers when each node was last a gossip member. Gossip forgets a node that is powered down, but a report
// has to say that its jobs are missing.
type lastSeen struct {
	mu    sync.Mutex
	nodes map[string]time.Time
}

type storedMembers struct {
	statefile.Header
	Nodes map[string]time.Time `json:"nodes"`
}

// Track records the cluster's members until ctx ends. Only schedulers do, as only they report on all nodes.
func (h *History) Track(ctx context.Context, roster *peer.Roster) {
	if !h.node.Scheduler(h.node.Name) {
		return
	}
	file := filepath.Join(filepath.Dir(h.Dir), "members.json")
	var stored storedMembers
	if err := statefile.Read(file, &stored); err != nil && !errors.Is(err, fs.ErrNotExist) {
		h.Log.Warn("reports may not name the nodes that are down", "file", file, "cause", err)
	}
	for name, at := range stored.Nodes {
		h.seen.add(name, at)
	}
	changed := make(chan struct{}, 1)
	defer roster.Watch(func(e peer.MemberEvent) {
		h.seen.add(e.Member.Name, time.Now())
		await.Poke(changed)
	})()
	save := func() {
		for _, m := range roster.Members() {
			h.seen.add(m.Name, time.Now())
		}
		stored := storedMembers{statefile.Header{Version: statefile.Version}, h.seen.since(time.Time{})}
		if err := statefile.Write(file, stored); err != nil {
			h.Log.Warn("cannot save the list of nodes for reports", "cause", err)
		}
	}
	defer save()
	for {
		save()
		if await.Sleep(ctx, saveEvery) != nil || await.Chan(ctx, changed) != nil {
			return
		}
	}
}

func (s *lastSeen) add(name string, at time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.nodes == nil {
		s.nodes = map[string]time.Time{}
	}
	s.nodes[name] = at
}

// since returns the nodes that were members at or after t.
func (s *lastSeen) since(t time.Time) map[string]time.Time {
	s.mu.Lock()
	defer s.mu.Unlock()
	maps.DeleteFunc(s.nodes, func(_ string, at time.Time) bool { return time.Since(at) > keepMembers })
	nodes := maps.Clone(s.nodes)
	maps.DeleteFunc(nodes, func(_ string, at time.Time) bool { return at.Before(t) })
	return nodes
}

// LastSeen returns when each node was last a member. It is empty except on schedulers.
func (h *History) LastSeen() map[string]time.Time { return h.seen.since(time.Time{}) }

// departed returns the nodes that were members, but are none now.
func (h *History) departed() []string {
	nodes := h.seen.since(time.Time{})
	for _, m := range h.node.Members() {
		delete(nodes, m.Name)
	}
	return slices.Sorted(maps.Keys(nodes))
}

// hasDeparted reports whether gossip shows that a former member is down.
func (h *History) hasDeparted(node string) bool {
	if time.Since(h.started) < rejoinTime {
		return false
	}
	h.seen.mu.Lock()
	_, wasMember := h.seen.nodes[node]
	h.seen.mu.Unlock()
	return wasMember && !slices.ContainsFunc(h.node.Members(), func(m peer.Host) bool { return m.Name == node })
}
