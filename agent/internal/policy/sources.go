// Package policy decides when image data is fetched, and from where. It does no I/O, reads no clock and takes no lock. Callers pass in
// their state and measurements (cluster.Measurements) as plain values, and act on the results.
//
//   - sources.go: where to fetch a byte range that the node's parent in the distribution tree does not send.
//   - rate.go: when a peer outside the job's distribution trees is too slow.
//   - pacing.go: request sizes and waiting times.
//   - schedule.go: when a job's background work runs.
//   - params.go: the durations and rates.
//
// The choice of a node's parent is made in package planner (Referee and Plan.NextParent), so that the simulator can use the same code.
package policy

import (
	"slices"
	"time"

	"github.com/muster-hpc/muster/planner"
)

const (
	maxSampled = 16 // nodes besides the top of a tree that are asked for a piece, different ones at each attempt
	maxProxies = 3  // seeds that are asked to fetch what this node cannot

	// crowd is the position among concurrent pulls from which a pull prefers its ancestors to holders, which would
	// otherwise serve every node of a large batch themselves.
	crowd = 16
)

// A Kind is a way to get a range.
type Kind int

// The kinds of Choice, with what their Index refers to.
const (
	Registry     Kind = iota
	Cached            // a node of the plan sends what it has
	Seed              // a node of the plan fetches it from the registry
	Ancestor          // a node of the plan fetches it through its own ancestors
	Holder            // one of Layer.Holders streams it, for as long as it is fast enough
	CachedHolder      // one of Layer.Holders sends it, however slowly
	Pull              // one of Layer.Pulls fetches it
	Resolver          // a node of the plan that must have it, and is asked again while it is busy
)

// A Choice is one source of a range.
type Choice struct {
	Kind  Kind
	Index int
	Hops  int // from an Ancestor to the root
}

// A Node is one node's state within a job.
type Node struct {
	Plan         *planner.Plan
	Me           int
	Excluded     func(node int) bool
	Unresponsive func(node int) bool // reports whether a request to the given node has failed recently
	Random       int                 // a non-negative random number that breaks ties between sources

	Seed         bool // it can reach the registry
	RegistryDown bool // a request failed, and nothing has arrived since
	StartedLate  bool // backup seeds have already fetched part of its share
	Delegating   bool // it has stopped seeding, and leaves this range to the backup seeds
	Overdue      bool // they are taking too long
}

// A Layer says who has a layer, apart from the job's trees.
type Layer struct {
	Resolvers []int     // those that have read it while they resolved the image
	Holders   []Outside // nodes that have cached the whole layer; if there are none, nodes that have cached part of it
	Turn      int       // the holder to begin with, modulo their number
	Pulls     []Outside // other jobs that began to pull it earlier, nearest first
	Position  int       // of this job among them
	Suspect   bool      // it has had corrupt data, which cannot be traced outside the job
}

// IsWorthOffering reports whether a node has cached enough of a layer to offer the layer to peers. If the node has less than an eighth,
// most requests to the node would miss, and would only delay the fallback to the registry.
func IsWorthOffering(present, size int64) bool { return present > 0 && present >= size/8 }

// An Outside is the state of a holder or an earlier pull.
type Outside struct {
	Rate  Rate
	Avoid bool // it has failed or refused recently
	// Listed marks a pull whose node is announced as a holder. It comes after the holders, in case that node has evicted the layer since.
	Listed bool
}

// Sources lists where to get a range of a layer that belongs to a tree, best first.
func (n Node) Sources(now time.Time, tree int, l Layer, need Need) (list []Choice) {
	if n.Delegating {
		list = n.Upstream(tree)
		if !n.Overdue {
			return list
		}
	}
	fast, slow := l.outside(now, need)
	list = append(list, fast...)
	if !n.Seed || n.RegistryDown {
		list = append(list, slow...)
	}
	list = append(list, choices(Resolver, l.Resolvers)...)
	switch {
	case !n.Seed:
		return append(list, n.AnyPeer(tree)...)
	case n.RegistryDown || n.StartedLate:
		list = append(list, n.AnyPeer(tree)...)
	case n.Plan.Root(tree) != n.Me: // standing in for the root: others may have it by now
		list = append(list, n.Upstream(tree)...)
	}
	if !n.RegistryDown { // the registry works, so skip unresponsive peers, which would add a timeout to every read
		list = slices.DeleteFunc(list, n.isUnresponsiveCache)
	}
	return append(list, Choice{Kind: Registry})
}

func (n Node) isUnresponsiveCache(c Choice) bool {
	return (c.Kind == Cached || c.Kind == Resolver) && n.Unresponsive(c.Index)
}

// Fallback replaces Sources once the registry has failed.
func (n Node) Fallback(tree, holders int, resolvers []int) (list []Choice) {
	if n.Delegating {
		return n.Upstream(tree)
	}
	for i := range holders {
		list = append(list, Choice{Kind: CachedHolder, Index: i})
	}
	list = append(list, n.AnyPeer(tree)...)
	for _, c := range choices(Resolver, resolvers) {
		// Sources skipped this node if it was unresponsive. The registry has now failed, so add the node as a last resort.
		if n.isUnresponsiveCache(c) && !slices.Contains(list, Choice{Kind: Cached, Index: c.Index}) {
			list = append(list, c)
		}
	}
	return list
}

// outside divides the holders and earlier pulls into those to prefer to the registry, and the rest.
func (l Layer) outside(now time.Time, need Need) (fast, slow []Choice) {
	for k := range l.Holders {
		i := (l.Turn + k) % len(l.Holders)
		if h := l.Holders[i]; h.Avoid || h.Rate.Below(now, need.OfHolder()) {
			slow = append(slow, Choice{Kind: CachedHolder, Index: i})
		} else {
			fast = append(fast, Choice{Kind: Holder, Index: i})
		}
	}
	if l.Suspect {
		return nil, append(fast, slow...)
	}
	var pulls, listed []Choice
	for i, p := range l.Pulls {
		switch {
		case p.Avoid || p.Rate.Below(now, need.OfPull()):
		case p.Listed && l.Position >= crowd:
			listed = append(listed, Choice{Kind: Pull, Index: i})
		default:
			pulls = append(pulls, Choice{Kind: Pull, Index: i})
		}
	}
	if l.Position >= crowd {
		return slices.Concat(pulls, fast, listed), slow
	}
	return append(fast, pulls...), slow
}

// Metadata lists where to get a blob that a resolver has generated. author is that resolver, or -1 if it does not respond.
func (n Node) Metadata(tree int, resolvers []int, author int) []Choice {
	list := append(choices(Cached, resolvers), n.Upstream(tree)...)
	if author >= 0 && !n.avoids(author) {
		list = append(list, Choice{Kind: Resolver, Index: author})
	}
	return list
}

// Upstream lists the caches of the nodes that receive a tree's pieces first.
func (n Node) Upstream(tree int) []Choice { return choices(Cached, n.Plan.Upstream(tree, n.avoids)) }

// AnyPeer lists the top of the tree and a sample of other nodes, the excluded ones last. If this node cannot use
// the registry, seeds are asked to fetch the range: a restarted agent, for example, has lost the user's credentials.
func (n Node) AnyPeer(tree int) []Choice {
	nodes, size := n.Plan.Upstream(tree, n.avoids), len(n.Plan.Spec().Hosts)
	var excluded []int
	for k := range min(size, maxSampled) {
		if i := (n.Random%size + k) % size; n.Excluded(i) {
			excluded = append(excluded, i)
		} else if i != n.Me && !slices.Contains(nodes, i) {
			nodes = append(nodes, i)
		}
	}
	seeds, excludedSeeds := n.Seeds(tree)
	switch {
	case !n.Seed && n.Plan.FromOrigin(): // an excluded seed may have come back, and be the only one
		return slices.Concat(choices(Cached, nodes), choices(Seed, seeds), choices(Cached, excluded), choices(Seed, excludedSeeds))
	case n.RegistryDown:
		return append(choices(Cached, append(nodes, excluded...)), choices(Seed, seeds)...)
	}
	return choices(Cached, append(nodes, excluded...))
}

// Seeds lists a few other nodes that can fetch from the registry for this one.
func (n Node) Seeds(tree int) (usable, excluded []int) {
	for _, i := range append(n.Plan.Seeds(), n.Plan.Deputies(tree)...) {
		list := &usable
		if n.Excluded(i) {
			list = &excluded
		}
		if i != n.Me && len(*list) < maxProxies && !slices.Contains(*list, i) {
			*list = append(*list, i)
		}
	}
	return usable, excluded
}

// Ancestors lists where to get a range that a reader is waiting for: the parent and the nodes above it, which fetch it
// if necessary, and then the caches of the backup seeds.
func (n Node) Ancestors(tree int) (list []Choice) {
	depth := n.Plan.Depth(tree, n.Me)
	for k, i := range n.Plan.Ancestors(tree, n.Me) {
		switch hops := depth - 1 - k; {
		case n.Excluded(i) || n.Unresponsive(i):
		case hops >= 0:
			list = append(list, Choice{Kind: Ancestor, Index: i, Hops: hops})
		default:
			list = append(list, Choice{Kind: Cached, Index: i})
		}
	}
	return list
}

func (n Node) avoids(node int) bool { return node == n.Me || n.Excluded(node) }

func choices(kind Kind, indexes []int) (list []Choice) {
	for _, i := range indexes {
		list = append(list, Choice{Kind: kind, Index: i})
	}
	return list
}
