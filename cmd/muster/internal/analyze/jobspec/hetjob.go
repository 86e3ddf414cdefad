package jobspec

import (
	"cmp"
	"slices"
	"strconv"
	"strings"
)

// groupsOf returns the components of a heterogeneous job on which srun runs a step. It returns nil if they are unknown, or if the job
// has only one.
func (r *scriptReader) groupsOf(o options) (groups []int) {
	if len(r.components) < 2 {
		return nil
	}
	for part := range strings.SplitSeq(strings.Trim(cmp.Or(o["het-group"], o["pack-group"], "0"), "[]"), ",") {
		from, to, _ := strings.Cut(part, "-")
		first, firstErr := strconv.Atoi(from)
		last, lastErr := strconv.Atoi(cmp.Or(to, from))
		if firstErr != nil || lastErr != nil || last >= len(r.components) {
			return nil
		}
		for group := first; group <= last; group++ {
			if !slices.Contains(groups, group) {
				groups = append(groups, group)
			}
		}
	}
	return groups
}

// nodesOfGroups returns the nodes of some components together, or 0 if that is unknown.
func (r *scriptReader) nodesOfGroups(groups []int) (sum int) {
	for _, group := range groups {
		nodes, _ := r.components[group].nodes()
		if nodes == 0 {
			return 0
		}
		sum += nodes
	}
	return min(sum, maxNodes)
}

// likelyNodes returns a component's node count, or else a guess, or 0.
func (o options) likelyNodes() int {
	nodes, _ := o.nodes() // validated line by line
	guessed, _ := o.guessNodes()
	return cmp.Or(nodes, guessed)
}

// likelyNodesOf returns the sum of the components' likelyNodes, or 0 if one has none.
func likelyNodesOf(components []options) (sum int) {
	for _, o := range components {
		nodes := o.likelyNodes()
		if nodes == 0 {
			return 0
		}
		sum += nodes
	}
	return sum
}

// continuePart completes the options of a later part of 'srun A : B'. By default, it runs on the component at its position, and in the
// previous part's image.
func (r *scriptReader) continuePart(o, previous options, position int) {
	if o.image()+o["container-name"] == "" {
		for _, name := range []string{"image", "container-image", "container-name", "image-mount"} {
			o[name] = cmp.Or(o[name], previous[name])
		}
	}
	if o["het-group"]+o["pack-group"] == "" && len(r.components) > 1 {
		o["het-group"] = strconv.Itoa(position)
	}
}

// A groupUse is an image in one component of a heterogeneous job.
type groupUse struct {
	ref   string
	group int
}

// addToGroups records that a step needs an image, and returns the nodes of all components that have needed it so far.
func (r *scriptReader) addToGroups(ref string, step place) (sum int) {
	for _, group := range step.groups {
		use := groupUse{ref, group}
		r.inGroups[use] = max(r.inGroups[use], min(r.nodesOfGroups([]int{group}), step.running()))
	}
	for group := range r.components {
		sum += r.inGroups[groupUse{ref, group}]
	}
	return min(sum, maxNodes)
}

// partNodes counts the nodes that need each image in the parts of 'srun A : B', which share no node.
type partNodes struct {
	all, current map[string]int
}

// earlier returns the nodes of the earlier parts that need an image.
func (p partNodes) earlier(ref string) int { return p.all[ref] - p.current[ref] }

// add records that some nodes of the current part need an image, and returns the nodes of all parts that do.
func (p partNodes) add(ref string, nodes int) int {
	if p.all == nil {
		return 0
	}
	more := max(0, nodes-p.current[ref])
	p.current[ref] += more
	p.all[ref] = min(p.all[ref]+more, maxNodes)
	return p.all[ref]
}
