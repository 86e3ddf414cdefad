package control

import "time"

// A StartWait says when a job waited on one node for its image to become ready, and what the node measured meanwhile. Times are
// relative to Record.Began.
type StartWait struct {
	// Spans are the periods in which a prolog, a step or a command was blocked. There are none if only the scheduler or a peer has
	// requested the image. A span starts before zero if its caller had already been waiting; see StageRequest.Waited.
	Spans []Phase `json:"spans,omitempty"`
	// Released is when the job ended on the node, or 0.
	Released time.Duration `json:"released,omitempty"`
	// Prefetched is the number of bytes that had arrived before the first span.
	Prefetched int64 `json:"prefetched,omitempty"`
	// Resolving is how long this node waited for the image's origin while it resolved the image. Fetching is the same for the time
	// from then until it was ready. Overlapping requests count once.
	Resolving time.Duration `json:"resolving,omitempty"`
	Fetching  time.Duration `json:"fetching,omitempty"`
	// Unindexed is the name of the image if one of its layers had to be downloaded for lack of a layer index.
	Unindexed string `json:"unindexed,omitempty"`
}

// PartMount is the time in which the agent, or the user's process, mounted the image.
const PartMount = "mount"
