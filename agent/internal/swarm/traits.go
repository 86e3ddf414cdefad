package swarm

import (
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
)

// traits say what a job may do. The rest of this package checks these fields instead of testing the kind of the job's request.
type traits struct {
	policy.Traits // These traits decide when the job's background work runs.

	// ofThisNode says that the job belongs to a local user. The job can then be looked up by name, counts against the user's job limit, and
	// gets a history record. The field is false if this node only fetches the image for other nodes, which track the job themselves.
	ofThisNode bool
	// reservesSpace says that the job protects its layers from eviction, and fails if they do not fit into the cache.
	reservesSpace bool
	// needsPrestageRoom says that the job must also pass the space check in Options.PrestageRoom before it downloads its layers.
	needsPrestageRoom bool
	// listsImage says that the job adds the image to the list of cached images when the download is complete. It is false if the
	// agent mounts the image, because the agent's mount process adds the image to the list.
	listsImage bool
	// listsFiles says that the job adds the image to the list of cached images as soon as every file can be read from the cache. This can
	// happen before the layers are fully downloaded, because unchanged files are reused from an older cached version of the image.
	listsFiles bool
	// keepsReusePlan says that the job must not delete the saved list of files that are reused from older versions of the image. The list
	// is pinned in the cache together with the image.
	keepsReusePlan bool
	// publishes says that the job may write indexes and a startup profile to the index location.
	publishes bool
	// renewsCredentials says that the job may switch to the node's own credentials if the registry rejects the job's credentials. It is set
	// for jobs that have no user who could send new credentials.
	renewsCredentials bool
	// skipsAccessChecks says that the job's user may read everything in the cache.
	skipsAccessChecks bool
}

func traitsOf(q resolve.Request, owner Owner) traits {
	_, member := owner.(noOwner)
	delegated, prestage, unscheduled := q.Delegation != "", q.Job == prestageJob, owner.Unscheduled(q)
	return traits{
		Traits: policy.Traits{
			Delegated: delegated, Awaited: !prestage, Served: !q.NoMount || q.Leased, Mounts: !q.NoMount, Leased: q.Leased,
			Lazy: q.Ready == control.Mounted, Unscheduled: unscheduled, Member: member, PartlyRead: q.IsLargeFiles(),
		},
		ofThisNode:        !delegated,
		reservesSpace:     !delegated,
		needsPrestageRoom: prestage,
		listsImage:        q.NoMount && q.Layers == 0,
		listsFiles:        q.NoMount && !delegated,
		keepsReusePlan:    q.Pulled,
		publishes:         !member && q.Layers == 0,
		// A peer must not be able to use this node's credentials. Checking the job's name and user is not enough, because a peer can choose
		// both. But a job that a peer starts always includes that peer, so a single-node job must have been started locally.
		renewsCredentials: len(q.Hosts) == 1 && (unscheduled || prestage && q.UID == 0),
		skipsAccessChecks: q.Privileged(),
	}
}

// traits returns what the job may do. The result can change when a later staging request is merged into the job's request.
func (j *Job) traits() traits { return traitsOf(j.Request(), j.swarm.Owner) }
