package open

// A route says from where a node gets an image.
type route int

const (
	direct        route = iota // the user's caches, and then the registry or the file
	directServing              // the same, while the node serves the step's other nodes in the background
	agentAlone                 // the node's agent
	agentWithStep              // the node's agent, with one plan for all nodes of the step
	withTasks                  // the step's other nodes, which this one waits for
)

// A reason says why a route was chosen. docs/reference/sharing.md has a table with the same rows.
type reason string

const (
	sharingOff      reason = "sharing is off"
	fileOnOneNode   reason = "a single node reads an image file by itself"
	hasAgent        reason = "the node has an agent"
	oneNode         reason = "there is no agent and no other node"
	sharedByCache   reason = "the nodes share Apptainer's cache"
	outOfStep       reason = "the step starts many containers, or its nodes do not start them together"
	cachedWhole     reason = "the image is cached"
	nobodyCame      reason = "no other node came the last time"
	startedTogether reason = "the step has other nodes"
)

// Error lets a reason stand for the failure of Opener.StagedOnly.
func (r reason) Error() string { return string(r) }

// Without agents, nodes must wait for each other to share a download. They do so for only so many starts of an image, or else tasks that
// start containers in a loop would wait for the slowest in every iteration. A script often runs a few short commands before its program.
const maxSharedStarts = 4

// facts are all that decides a route.
type facts struct {
	sharing  bool // the settings and the command allow it
	agent    bool // the node has one, and it has not failed this start
	parallel bool // the launch has other nodes
	// unsharedFile is true for an image file that single-node jobs do not share. Directories are always shared.
	unsharedFile bool
	sharedCache  bool // the layers go to Apptainer's cache, which the other nodes read

	// These are gathered only for a parallel launch.
	earlierStarts int  // of this image, by this launch on this node
	stepWaited    bool // the launch's last such start on this node, of any image, waited in vain or for long
	imageWaited   bool // the last such start of this image on this node found no other node
	cached        bool // the node's cache has all layers
}

// choose returns the route of a start. The first rule that applies decides.
func choose(f facts) (route, reason) {
	isFirst := f.earlierStarts == 0
	drifted := f.stepWaited || f.earlierStarts >= maxSharedStarts
	switch {
	case !f.sharing:
		return direct, sharingOff
	case !f.parallel && f.unsharedFile:
		return direct, fileOnOneNode
	case f.agent && f.parallel && isFirst:
		return agentWithStep, hasAgent
	case f.agent:
		return agentAlone, hasAgent
	case !f.parallel:
		return direct, oneNode
	case !isFirst && f.sharedCache:
		return direct, sharedByCache
	case !isFirst && drifted:
		return direct, outOfStep
	case f.cached:
		return directServing, cachedWhole
	case f.imageWaited:
		return directServing, nobodyCame
	}
	return withTasks, startedTogether
}
