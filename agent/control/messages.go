package control

import (
	"fmt"
	"time"

	"github.com/muster-hpc/muster/ztoc"
)

// DefaultSocket is where an agent listens and commands look for it.
const DefaultSocket = "/run/muster/agent.sock"

// Ready is how much of an image a stage waits for.
type Ready string

// The kinds of readiness, each including those before it.
const (
	Mounted  Ready = "mounted"  // the tree answers
	Warm     Ready = "warm"     // what the program will touch first is local
	Complete Ready = "complete" // every byte of every layer is local, and each layer's digest was checked
)

// ParseReady reads a Ready; empty is Mounted.
func ParseReady(s string) (Ready, error) {
	switch r := Ready(s); r {
	case "":
		return Mounted, nil
	case Mounted, Warm, Complete:
		return r, nil
	}
	return "", fmt.Errorf("%q: readiness must be mounted, warm or complete", s)
}

// A StageRequest asks for an image on the hosts of a job.
type StageRequest struct {
	// Job names the stage: asking twice with one name joins. Empty: made from user, image and hosts.
	Job      string   `json:"job,omitempty"`
	Image    string   `json:"image"`
	Platform string   `json:"platform,omitempty"` // empty: this machine's
	Hosts    []string `json:"hosts"`              // "name", or "name=address:port" where names do not resolve
	Ready    Ready    `json:"ready"`
	// UID and GID are for whom it is, -1 for the caller. Another one than the caller's only root may give.
	UID int64 `json:"uid"`
	GID int64 `json:"gid"`
	// Here asks for this host alone, as a prolog does that runs on each of the job's hosts: the plan is for all of Hosts, but the others
	// begin when they are asked themselves, and are not reported.
	Here bool `json:"here,omitempty"`
	// ForStep, with Here, says that only the calling process needs the mount. Afterwards, the job's other images may take its space.
	ForStep bool `json:"forStep,omitempty"`
	// Within, without Here, names the scheduler's job in which the caller runs. Until that ends, no other job takes the image's space.
	Within string `json:"within,omitempty"`
	// NoMount leaves the image unmounted: its bytes are all that is wanted.
	NoMount bool `json:"noMount,omitempty"`
	// Exact says that the layers themselves will be read, not only their files, so earlier versions cannot stand in.
	Exact bool `json:"exact,omitempty"`
	// Announce says that the job is coming: its hosts begin as far as they can without its user's credentials, and Stage returns once they were told.
	// The agent that is asked need not be one of them. A host ends what nobody there has asked for in earnest after an hour, or with Unstage.
	Announce bool `json:"announce,omitempty"`
	// Revision distinguishes stages of the same job and image. A job keeps the content that it first resolved; with
	// another Revision, which must be the same on all its nodes, it resolves the tag or file again.
	Revision string `json:"revision,omitempty"`
	// OwnFiles says that the mount stands in for the path, as for a shared directory. Any node fails if the path leads to other
	// files there than on the node that has resolved it; with OwnFiles, a copy of an image file counts as another file too.
	OwnFiles bool `json:"ownFiles,omitempty"`
	// Pull says whether a cached version of a tag may start without the registry.
	Pull Pull `json:"pull,omitempty"`
	// TrustAttached lets an image with a digest use an attached index as a tag does, because the caller has pinned a tag to that digest.
	// The site's policy.command and index.trust take precedence.
	TrustAttached bool `json:"trustAttached,omitempty"`
	// OwnCopy is the version of the image of which the caller of Lease has all layers, if any. Unless the caller needs the registry
	// to resolve a tag, the lease then fails at once if the registry is unavailable and the agents lack the image.
	OwnCopy ztoc.Digest `json:"ownCopy,omitempty"`
	// OwnCopyIsShared says that all of the job's nodes would read OwnCopy from one file system. It then serves only if the lease fails
	// or the download stalls.
	OwnCopyIsShared bool `json:"ownCopyIsShared,omitempty"`
	// Known is the newest version of the tag that the caller of Lease knows, and KnownAt when the registry confirmed it. If Pull
	// prefers the cache, no older version starts.
	Known   ztoc.Digest `json:"known,omitempty"`
	KnownAt time.Time   `json:"knownAt,omitzero"`
	// Wanted is the digest that the caller of Lease has just resolved the tag to, if any.
	Wanted ztoc.Digest `json:"wanted,omitempty"`
	// ForCopy says that the caller of Lease copies the image, and does not run it.
	ForCopy bool `json:"forCopy,omitempty"`
	// IdleNodes is the number of other nodes that wait for the caller, because it is part of their batch script.
	IdleNodes int `json:"idleNodes,omitempty"`
	// Condition says when the agent must decline a lease. Requests other than Lease ignore it.
	Condition LeaseCondition `json:"condition,omitzero"`
	// Step names the job step, or the job inside a Flux batch, for reports.
	Step string `json:"step,omitempty"`
	// Waited is how long the caller has already been waiting for this image, for example in earlier attempts. It is negative if no
	// program is waiting.
	Waited time.Duration `json:"waited,omitempty"`
	// Setup is what the holder of a lease has waited besides Waited, as for its cache or a lock; see PartSetup.
	Setup time.Duration `json:"setup,omitempty"`
	// CredentialHelper is how long the caller has waited for a credential helper.
	CredentialHelper time.Duration `json:"credentialHelper,omitempty"`
	// Array names jobs that are to have the same image, whatever its tag means meanwhile.
	Array   string        `json:"array,omitempty"`
	Timeout time.Duration `json:"timeout,omitempty"` // 0: the agent's own bound
	// Secret is what the origin is shown for this user: host → "user:password". Never stored, never logged.
	Secret map[string]string `json:"secret,omitempty"`
}

// A HostState is how far one host has come.
type HostState struct {
	Host    string        `json:"host"`
	Phase   string        `json:"phase"` // waiting, resolve, fetch, index, mount, check, done, failed
	Ready   Ready         `json:"ready,omitempty"`
	Total   int64         `json:"total"`   // bytes of the image's layers, compressed
	Present int64         `json:"present"` // of them in the host's store
	Bytes   Sources       `json:"bytes"`   // by source, so far
	Took    time.Duration `json:"took"`    // since the host began; fixed when done
	Mount   string        `json:"mount,omitempty"`
	Start   string        `json:"start,omitempty"` // how it is known what programs touch first: StartProfile or StartGuess
	Error   string        `json:"error,omitempty"`
	Code    int           `json:"code,omitempty"` // exit code of Error
	Over    bool          `json:"over,omitempty"` // Error is that the scheduler has ended the job
	Phases  []Phase       `json:"phases,omitempty"`
	Late    []LatePeer    `json:"late,omitempty"`
	// Sent is what the host passed on to others, bytes.
	Sent int64 `json:"sent"`
	// Reused is the bytes of Total that the node does without, because layers of an earlier version have those files.
	Reused int64 `json:"reused,omitempty"`
	// Local says that, with those layers, every file is cached and matches its index. The job then needs no registry,
	// although Ready is not Complete.
	Local bool `json:"local,omitempty"`
	// Retrying is why a resolver has failed, while the next one is being tried.
	Retrying string `json:"retrying,omitempty"`
	// Incomplete is why the download has stopped after the node was ready. Reads still fetch what they can.
	Incomplete string `json:"incomplete,omitempty"`
	// Offline says that this node has resolved the image from its cache, because the registry was slow or down.
	Offline bool `json:"offline,omitempty"`
	// Fallback is a sentence for the user if this node has taken a slower way than usual. It has the cause and the remedy.
	Fallback string `json:"fallback,omitempty"`
	// Seeds is what each seed outside the job had fetched for it when this node last heard from that seed.
	Seeds map[string]Sources `json:"seeds,omitempty"`
}

// Done reports whether the host will not change any more.
func (h HostState) Done() bool { return h.Phase == PhaseDone || h.Phase == PhaseFailed }

// The phases that callers decide on.
const (
	PhaseWaiting = "waiting"
	PhaseDone    = "done"
	PhaseFailed  = "failed"
)

// How it is known what programs touch first, which comes before all else.
const (
	StartProfile = "profile" // earlier runs have touched it
	StartGuess   = "guess"   // the mount looks at the image's own command
)

// A Phase is one part of a host's work, from Start to End after the host began.
type Phase struct {
	Name  string        `json:"name"`
	Start time.Duration `json:"start"`
	End   time.Duration `json:"end"`
}

// A LatePeer is a host that was passed over, why, and how long little came from anybody else while it owed something.
type LatePeer struct {
	Host   string        `json:"host"`
	Why    string        `json:"why"`
	Waited time.Duration `json:"waited"`
	// AfterReady says that the node was already as ready as asked, so at most reads have waited.
	AfterReady bool `json:"afterReady,omitempty"`
}

// Sources counts bytes, and the requests they took, by where they came from.
type Sources struct {
	Store  int64 `json:"store"` // had been there before
	Peer   int64 `json:"peer"`
	Origin int64 `json:"origin"`

	PeerRequests   int64 `json:"peerRequests"`
	OriginRequests int64 `json:"originRequests"`
}

// Add is the sum.
func (s Sources) Add(t Sources) Sources {
	s.Store += t.Store
	s.Peer += t.Peer
	s.Origin += t.Origin
	s.PeerRequests += t.PeerRequests
	s.OriginRequests += t.OriginRequests
	return s
}

// A StageEvent is one message of a stage: the states that changed, and at the end the Report.
type StageEvent struct {
	Hosts  []HostState `json:"hosts,omitempty"`
	Report *Report     `json:"report,omitempty"`
}

// A Report is a stage when it is over.
type Report struct {
	Job      string        `json:"job"`
	Image    string        `json:"image"`
	Digest   ztoc.Digest   `json:"digest,omitempty"`
	Plan     string        `json:"plan,omitempty"`
	Ready    Ready         `json:"ready"`
	Makespan time.Duration `json:"makespan"` // from the request to the last host ready
	Median   time.Duration `json:"median"`   // of the hosts' times
	Slowest  time.Duration `json:"slowest"`
	Ratio    float64       `json:"slowestOverMedian"`
	Size     int64         `json:"size"` // of the layers, compressed
	Bytes    Sources       `json:"bytes"`
	Hosts    []HostState   `json:"hosts"`
	Failed   int           `json:"failed"`
}

// A SquashfsRequest asks for a staged image as a squashfs file, for runtimes that take no directory.
type SquashfsRequest struct {
	Job   string `json:"job"`
	Image string `json:"image"`
}

// A SquashfsReply says where it is. It goes with the stage.
type SquashfsReply struct {
	Path string `json:"path"`
}

// An UnstageRequest ends a job on this host, or on Hosts.
type UnstageRequest struct {
	Job   string   `json:"job"`
	Hosts []string `json:"hosts,omitempty"` // empty: those the job was staged on
	Here  bool     `json:"here,omitempty"`  // only on this host
	// Spare lets the agent keep this host's mount for the next job of the same user and image.
	Spare bool `json:"spare,omitempty"`
	// Revision ends only the job's stages that have it, and only on this host.
	Revision string `json:"revision,omitempty"`
	// Announced cancels the prefetch that this agent started for the job. Nodes that have received a staging request keep the job.
	Announced bool `json:"announced,omitempty"`
	// Over says that the scheduler has ended the job. If this request cancels a prefetch, callers that are still waiting for the image get
	// an error. Otherwise, peers can no longer restart the job on this node. The field is honored only for administrators.
	Over bool `json:"over,omitempty"`
	// Within names the scheduler's job in which the caller runs. What another running job has staged too stays for that one.
	Within string `json:"within,omitempty"`
}

// An UnstageReply says what was taken away.
type UnstageReply struct {
	Hosts []UnstagedHost `json:"hosts"`
}

// An UnstagedHost is what Unstage did on one host.
type UnstagedHost struct {
	Host  string `json:"host"`
	Busy  bool   `json:"busy,omitempty"` // something inside was still in use: detached, ends with its last user
	Error string `json:"error,omitempty"`
	Kept  bool   `json:"kept,omitempty"` // for another running job; see UnstageRequest.Within
}

// A StatusRequest asks what the agent does. Callers see their own jobs, root sees all.
type StatusRequest struct {
	Job    string `json:"job,omitempty"`    // only this one
	Clocks bool   `json:"clocks,omitempty"` // ask some other hosts what time it is

	// Cluster requests Status.Nodes: of the space-separated Nodes, or by default of all known nodes.
	Cluster bool   `json:"cluster,omitempty"`
	Nodes   string `json:"nodes,omitempty"`

	Check *CheckRequest `json:"check,omitempty"` // requests Status.Check
	// Expected lists the scheduler's nodes, like Nodes. Those that were ever members are listed, however long ago they left.
	Expected string `json:"expected,omitempty"`
}

// A Status is an agent as a user may see it.
type Status struct {
	Host     string        `json:"host"`
	Version  string        `json:"version"`
	Up       time.Duration `json:"up"`
	Draining bool          `json:"draining"`
	Store    StoreStatus   `json:"store"`
	Bytes    Sources       `json:"bytes"`
	Sent     int64         `json:"sent"`
	Peers    []Peer        `json:"peers"`
	Clocks   []Clock       `json:"clocks,omitempty"` // of those that have answered
	Jobs     []JobStatus   `json:"jobs"`

	Node  *NodeStatus  `json:"node,omitempty"`  // this node, over all users; nil from older agents
	Nodes []NodeStatus `json:"nodes,omitempty"` // see StatusRequest.Cluster
	Check *Check       `json:"check,omitempty"` // nil from older agents

	Withdrawn []WithdrawnImage `json:"withdrawn,omitempty"` // the latest since startup, oldest first; only for root and agent.admins
}

// A WithdrawnImage is one that the agent has removed from containerd, because it could not be read.
type WithdrawnImage struct {
	Image  string    `json:"image"`
	Reason string    `json:"reason"`
	Time   time.Time `json:"time"`
}

// A Clock is how far another host's clock is ahead of this one's, right within some milliseconds.
type Clock struct {
	Host  string        `json:"host"`
	Ahead time.Duration `json:"ahead"`
}

// A StoreStatus is the store in numbers, bytes.
type StoreStatus struct {
	Dir   string `json:"dir"`
	Used  int64  `json:"used"`
	Quota int64  `json:"quota"`
}

// A Peer is another agent as this one knows it.
type Peer struct {
	Host    string `json:"host"`
	Address string `json:"address"`
	State   string `json:"state"`
}

// A JobStatus is a job on this host.
type JobStatus struct {
	Job    string      `json:"job"`
	Image  string      `json:"image"`
	UID    int64       `json:"uid"`
	Digest ztoc.Digest `json:"digest,omitempty"`
	Plan   string      `json:"plan,omitempty"`
	Hosts  []string    `json:"hosts"`
	Began  time.Time   `json:"began"`
	State  HostState   `json:"state"`
}

// A PrestageRequest asks for images on this host, from peers first.
type PrestageRequest struct {
	Images []string `json:"images"` // empty: those of the configuration
	Wait   bool     `json:"wait"`   // stream until all are complete
	// Secret is what the caller may show to each image's registry: image → what StageRequest.Secret is.
	Secret map[string]map[string]string `json:"secret,omitempty"`
}

// A PrestageEvent is the state of one image.
type PrestageEvent struct {
	Image string    `json:"image"`
	State HostState `json:"state"`
}

// A ReadRequest asks for bytes of a blob on behalf of a mount.
type ReadRequest struct {
	Job   string       `json:"job"`
	Image string       `json:"image"` // name@digest
	Blob  ztoc.BlobRef `json:"blob"`
	Range ztoc.Range   `json:"range"`
	// Ahead says that nobody waits for the bytes yet: what the stage brings anyway is not fetched before its turn.
	Ahead bool `json:"ahead,omitempty"`
	// Wrong reports that Range of Blob did not match its digest, with the cause: drop it and fetch elsewhere from now on.
	Wrong string `json:"wrong,omitempty"`
	// Index asks for the layer's whole packed index instead. Range is that of the index.
	Index bool `json:"index,omitempty"`
}

// A TasksRequest tells that a job's tasks begin, or have none now, on this host.
type TasksRequest struct {
	Job     string `json:"job"`
	Running bool   `json:"running"`
	// Prolog is how long the scheduler's prolog has taken that tells of it; 0: none does.
	Prolog time.Duration `json:"prolog,omitempty"`
	// Requeued says only that a hook has requeued a job. The other fields are then empty.
	Requeued bool `json:"requeued,omitempty"`
}
