package sim

import (
	"slices"
	"testing"

	"github.com/muster-hpc/muster/planner"
)

// Every candidate precedes its child, so waits cannot form a cycle, and the root is always among them.
func TestNextParentPrecedesItsChild(t *testing.T) {
	const n, tree = 1000, 3
	for _, group := range []int{0, 32} {
		p := planned(t, Spec(n, group, planner.Params{}, true, Image...))
		adopted := map[int]int{} // by the second choice
		for host := range n {
			var tried []int
			avoid := func(node int) bool { return slices.Contains(tried, node) }
			for node, ok := p.NextParent(tree, host, avoid); ok; node, ok = p.NextParent(tree, host, avoid) {
				if !p.Before(tree, node, host) {
					t.Fatalf("node %d would wait for %d, which comes after it", host, node)
				}
				tried = append(tried, node)
			}
			if host != p.Root(tree) && (tried[0] != p.Parent(tree, host) || !avoid(p.Root(tree))) {
				t.Fatalf("node %d tries %v", host, tried)
			}
			if group > 0 && !slices.Equal(tried, p.Ancestors(tree, host)) {
				t.Fatalf("node %d leaves its ancestors although groups are known: %v", host, tried)
			}
			if len(tried) > 1 {
				adopted[tried[1]]++
			}
		}
		if group == 0 && len(adopted) < n/8 {
			t.Errorf("all children fail over to only %d nodes", len(adopted))
		}
	}
}
