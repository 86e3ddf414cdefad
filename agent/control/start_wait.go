package control

import "time"

// A StartWait says when a job waited on one node for its image to become ready, and what the node measured meanwhile. Times are
// relative to Record.Began.
type StartWait struct {
	// Spans are the periods in which a prolog, a step or a command was blocked. There are none if only the scheduler or a peer has
	// requested the image. A span starts before zero if its caller had already been waiting; see StageRequest.Waited.
	Spans []Phase `json:"spans,omitempty"`
	// Reads are the first periods of Waits.Reads. The job's other nodes may still have been starting then.
	Reads []Phase `json:"reads,omitempty"`
	// Beforehand says that only 'muster stage --no-mount' has waited, outside any job.
	Beforehand bool `json:"beforehand,omitempty"`
	// SharedDir says that a step has mounted a shared directory, which no prolog stages and no readiness option covers.
	SharedDir bool `json:"sharedDir,omitempty"`
	// IdleNodes is as in StageRequest.
	IdleNodes int `json:"idleNodes,omitempty"`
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
	// NoSeekPoints says that the largest such layer cannot have an index.
	NoSeekPoints bool `json:"noSeekPoints,omitempty"`
	// Failure is the error of the last request that had to be repeated before the image was resolved. FailedAt is when it
	// failed, or when the pause after that ended.
	Failure  string        `json:"failure,omitempty"`
	FailedAt time.Duration `json:"failedAt,omitempty"`
	// Downtime is how long requests for data were failing or unanswered, until the job last waited.
	Downtime time.Duration `json:"downtime,omitempty"`
	// CredentialHelper is as in StageRequest. LaterHelper is the same for the spans of later steps.
	CredentialHelper time.Duration `json:"credentialHelper,omitempty"`
	LaterHelper      time.Duration `json:"laterHelper,omitempty"`
}

// MaxReadPeriods limits StartWait.Reads.
const MaxReadPeriods = 32

// A WaitShare is a stage's part of the time that its node has lost. Stages that wait at once, of any job, divide that time equally.
type WaitShare struct {
	Start time.Duration `json:"start"` // of StartWait.Spans
	Reads time.Duration `json:"reads"` // of Waits.Reads
}

// The names of spans in which a command tried to share an image, before it opened the image.
const (
	PartRendezvous = "rendezvous" // waiting for the step's other nodes
	PartRetry      = "retry"      // see StartWait.Failure
)

// PartSetup is the time in which a command prepared its request for the image, as by opening its cache.
const PartSetup = "setup"

// PartMount is the time in which the agent, or the user's process, mounted the image.
const PartMount = "mount"

// PartPull is the time in which a command of the job downloaded the image and converted it to a file.
const PartPull = "pull"

// PartDownload is the time in which a start was downloading its image.
const PartDownload = "download"

// PartOtherTask is the time in which a command waited for another task to download or convert the image.
const PartOtherTask = "other task"

// PartCopy is the time in which a pull copied its SIF from Apptainer's cache.
const PartCopy = "copy"

// The names of spans in which a step waited, as for its credential helper, before it asked for an image that was ready.
const (
	PartLaterStep  = "later step"
	PartSubsetStep = "later step on some nodes" // the stage's other nodes have not waited for it
)

// PartResolve is the time in which a command looked up the image's tag by itself.
const PartResolve = "resolve"
