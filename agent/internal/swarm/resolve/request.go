package resolve

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/outage"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// ContainerdJob is the job name of images that containerd pulls. They stay staged until containerd removes them.
const ContainerdJob = "containerd"

// A Request asks for an image to be staged. It is the same on all nodes of the job.
type Request struct {
	Job      string        `json:"job"`
	Image    string        `json:"image"`
	Platform string        `json:"platform,omitempty"`
	Hosts    []peer.Host   `json:"hosts"`
	Ready    control.Ready `json:"ready"`
	UID      uint32        `json:"uid"`
	GID      uint32        `json:"gid"`
	NoMount  bool          `json:"noMount,omitempty"`
	Layers   int           `json:"layers,omitempty"` // only the lowest so many; 0: all
	Lazy     bool          `json:"lazy,omitempty"`   // fail if layers must be fetched before mounting
	Exact    bool          `json:"exact,omitempty"`  // see control.StageRequest
	Timeout  time.Duration `json:"timeout"`
	Array    string        `json:"array,omitempty"`
	Revision string        `json:"revision,omitempty"` // see control.StageRequest
	// Try identifies one call of Stage. A node's late request does not restart what has failed in the same call.
	Try string `json:"try,omitempty"`
	// Announced marks advance notice from the scheduler: nobody is waiting yet.
	Announced bool `json:"announced,omitempty"`
	// Pulled marks an image that containerd has mounted on this node before. Like any image that containerd has, it needs
	// neither the registry nor another access check. Its spec is not signed, so it gains no access to peers.
	Pulled bool `json:"pulled,omitempty"`
	// Leased marks a request of a process that mounts the image by itself.
	Leased bool `json:"leased,omitempty"`
	// Condition tells the agent when to decline the request, to avoid a needless download. It is set only if Leased is true, and is not
	// sent to peers.
	Condition control.LeaseCondition `json:"-"`
	// The next four are those of control.StageRequest. They differ between nodes, and are not sent to peers.
	Step             string        `json:"-"`
	Waited           time.Duration `json:"-"`
	IdleNodes        int           `json:"-"`
	Setup            time.Duration `json:"-"`
	CredentialHelper time.Duration `json:"-"`
	// Wanted, OwnCopy, OwnCopyIsShared and ForCopy are as in control.StageRequest.
	OwnCopyIsShared bool        `json:"-"`
	Wanted          ztoc.Digest `json:"wanted,omitempty"`
	OwnCopy         ztoc.Digest `json:"ownCopy,omitempty"`
	ForCopy         bool        `json:"forCopy,omitempty"`
	// Resumed marks the renewal of a lease, for a version that this node has already given the user.
	Resumed bool `json:"resumed,omitempty"`
	// Pull is as in control.StageRequest, and Known is the newest version of the tag that the sender knows.
	Pull  control.Pull   `json:"pull,omitempty"`
	Known outage.Version `json:"known,omitzero"`
	// TrustAttached is as in control.StageRequest. BuiltIndexes overrides it, and allows no published index.
	TrustAttached bool `json:"trustAttached,omitempty"`
	BuiltIndexes  bool `json:"builtIndexes,omitempty"`
	// Here means that the image is requested and released separately on each node, for example by a scheduler's prolog and epilog.
	Here bool `json:"here,omitempty"`
	// StagedOn is the node on which a user has run 'muster stage'. It is empty for all other requests.
	StagedOn  string `json:"stagedOn,omitempty"`
	Within    string `json:"within,omitempty"` // see control.StageRequest
	ForStep   bool   `json:"-"`                // see control.StageRequest
	CallerPID int    `json:"-"`                // of the local process that has made the request
	// OwnFiles marks the request of a command for which a path means each node's own file. If that is not the resolver's,
	// the command reads it by itself.
	OwnFiles bool `json:"ownFiles,omitempty"`
	// Delegation is set in the request that seeds outside a job run for it (outside.go). It is random, because many nodes
	// may delegate requests with one ID, such as those of prestaging.
	Delegation string `json:"delegation,omitempty"`
	// FilesSuffice is MayReuse of the job for which a delegated request is run. That always asks for the complete image.
	FilesSuffice bool `json:"filesSuffice,omitempty"`
	// Secret maps registry hosts to "user:password". It travels between agents over TLS and is never written to a disk.
	Secret map[string]string `json:"secret,omitempty"`
}

// Limit is the time allowed for staging, an hour by default.
func (q Request) Limit() time.Duration { return cmp.Or(max(q.Timeout, 0), time.Hour) }

// ID names the staging operation on every node. It is short enough for deliberate collisions: compare Identity too.
func (q Request) ID() string {
	if q.Delegation != "" {
		return delegatedID(q.specJob(), q.Delegation)
	}
	return q.specJob()
}

// specJob is the Job of the request's spec: the ID that it has on the job's own nodes.
func (q Request) specJob() string { return q.Job + "/" + store.Key(q.Identity())[:12] }

// Identity is what distinguishes staging operations: job, image and user.
func (q Request) Identity() string {
	s := fmt.Sprintf("%s\x00%s\x00%s\x00%d", q.Job, q.Image, q.Platform, q.UID)
	if q.Layers > 0 {
		s += "\x00" + strconv.Itoa(q.Layers)
	}
	if q.Revision != "" {
		s += "\x00revision " + q.Revision
	}
	return s
}

// Names lists the node names.
func (q Request) Names() []string {
	names := make([]string, len(q.Hosts))
	for i, h := range q.Hosts {
		names[i] = h.Name
	}
	return names
}

// Has reports whether a node belongs to the job.
func (q Request) Has(node string) bool {
	return slices.ContainsFunc(q.Hosts, func(h peer.Host) bool { return h.Name == node })
}

// host returns a node of the job by name.
func (q Request) host(node string) peer.Host {
	return q.Hosts[slices.IndexFunc(q.Hosts, func(h peer.Host) bool { return h.Name == node })]
}

// FromContainerd reports whether containerd made the request. A user's job may have the same name.
func (q Request) FromContainerd() bool { return q.UID == 0 && q.Job == ContainerdJob }

// Privileged reports whether the request is for root, who can read the cache anyway. containerd acts for other users.
func (q Request) Privileged() bool { return q.UID == 0 && (!q.FromContainerd() || q.Pulled) }

// RequestOf returns as much of the request as a spec reveals.
func RequestOf(spec *planner.JobSpec) Request {
	q := Request{Image: spec.Image, Hosts: make([]peer.Host, len(spec.Hosts))}
	for i, h := range spec.Hosts {
		q.Hosts[i] = peer.Host{Name: h.Name, Addr: h.Addr}
	}
	return q
}

// Pins reports whether image names a digest in the repository of ref.
func Pins(image, ref string) bool {
	got, err1 := origin.ParseReference(image)
	want, err2 := origin.ParseReference(ref)
	return err1 == nil && err2 == nil && got.Digest != "" && got.Name() == want.Name()
}
