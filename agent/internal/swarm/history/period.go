package history

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/control"
)

// current returns the running operations' records and the stored ones of the given operations, or of all, newest first.
// Running operations replace their stored records, which lack what was
// transferred after the readiness was reached.
func (h *History) current(ids ...string) []control.Record {
	running := h.running()
	all := slices.DeleteFunc(slices.Collect(h.newest(ids...)), func(c control.Record) bool {
		return slices.ContainsFunc(running, func(r control.Record) bool { return r.ID == c.ID && r.Began.Equal(c.Began) })
	})
	all = append(all, running...)
	slices.SortStableFunc(all, func(x, y control.Record) int { return y.Began.Compare(x.Began) })
	return all
}

// ownStages are the IDs of a user's records so far, going back in time.
type ownStages map[string]bool

// wereServedBy reports whether a record has what a late node fetched for one of the stages, before its agent knew for whom.
func (own ownStages) wereServedBy(c control.Record) bool {
	return c.Job == "" && c.UID == 0 && own[c.ID]
}

// localPeriod returns every record since q.Since. Host lists are left out: all nodes together would send their square.
func (h *History) localPeriod(from string, q query) response {
	r := response{Restricted: !h.trusts(from)}
	reachesBack := map[int64]bool{} // by user, as records are pruned by user
	own := ownStages{}
	for _, c := range h.current() {
		isSelected := q.UID < 0 || c.UID == q.UID
		isHidden := r.Restricted && !tookPart(c, from)
		if isHidden {
			continue
		}
		if isSelected {
			own[c.ID], reachesBack[c.UID] = true, c.Began.Before(q.Since)
		}
		isWanted := isSelected || own.wereServedBy(c)
		if isWanted && !c.Began.Before(q.Since) {
			c.Nodes, c.Hosts = len(c.Hosts), nil
			r.Records = append(r.Records, c)
		}
	}
	r.Truncated = slices.Contains(slices.Collect(maps.Values(reachesBack)), false) && h.full()
	return r
}

// knownNodes returns this node, the current and departed gossip members and the nodes of recent local jobs, in the form that Lookup takes.
func (h *History) knownNodes(q query) []string {
	nodes := map[string]string{}
	for c := range h.newest() {
		if c.Began.Before(q.Since) || q.UID >= 0 && c.UID != q.UID {
			continue
		}
		for _, entry := range c.Hosts {
			name := control.HostName(entry)
			nodes[name] = cmp.Or(nodes[name], strings.TrimSuffix(entry, "="))
		}
	}
	for name := range h.seen.since(q.Since) {
		nodes[name] = cmp.Or(nodes[name], name)
	}
	for _, member := range h.node.Members() {
		nodes[member.Name] = member.Name
	}
	nodes[h.node.Name] = h.node.Name
	return slices.Sorted(maps.Values(nodes))
}

// collectPeriod sends the records of the given nodes, or of all known ones.
func (h *History) collectPeriod(ctx context.Context, q query, nodes []string, send func(control.RecordsEvent) error) error {
	if len(nodes) == 0 {
		nodes = h.knownNodes(q)
	}
	return h.collectAll(ctx, q, nodes, send)
}
