package planner

import "slices"

// NextParent returns the node from which host requests a tree: the first candidate that it has no reason to avoid.
// The candidates are its Ancestors and, in large jobs, alternates. All precede it in the tree's order, so waits
// cannot form a cycle.
func (p *Plan) NextParent(tree, host int, avoid func(node int) bool) (node int, ok bool) {
	list := p.Ancestors(tree, host)
	if len(list) > 0 {
		list = slices.Insert(list, 1, p.alternates(tree, host, list[0])...)
	}
	for _, node := range list {
		if !avoid(node) {
			return node, true
		}
	}
	return -1, false
}

// alternates returns nodes just before a parent in the tree's order, different ones for each child. They are tried
// before the grandparent, which would otherwise inherit all children of a failed node and become slow in turn. Near
// the root there is no such choice, and with known groups only an ancestor keeps the traffic inside them.
func (p *Plan) alternates(tree, host, parent int) (list []int) {
	rank := uint32(p.Rank(tree, parent))
	if rank < maxUpstream || p.spec.Hosts[host].Group != "" {
		return nil
	}
	for k := range uint32(maxAlternates) {
		hash := (uint32(host)*2654435761 + k*40503 + uint32(tree)) >> 4 // multiplicative hashing
		list = append(list, int(p.trees[tree].order[rank/2+hash%(rank-rank/2)]))
	}
	return list
}

// Upstream lists the nodes that receive a tree's pieces first, without those to avoid.
func (p *Plan) Upstream(tree int, avoid func(node int) bool) (list []int) {
	for _, node := range p.trees[tree].order {
		if len(list) == maxUpstream {
			break
		}
		if !avoid(int(node)) {
			list = append(list, int(node))
		}
	}
	return list
}

// Polls returns how often a node without a NextParent polls Upstream before it fetches a tree itself. One that has
// left all its ancestors is probably mistaken, and the pieces will turn up there. The root and its deputies do not
// wait: it is their job to fetch them.
func (p *Plan) Polls(tree, host int) int {
	if p.Root(tree) == host || slices.Contains(p.Deputies(tree), host) {
		return 0
	}
	return pollRounds
}
