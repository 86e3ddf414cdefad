package swarm

import (
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
)

// traits say what a job may do. The rest of this package checks these fields instead of testing the kind of the job's request.
type traits struct {
	policy.Traits // These traits decide when the job's background work runs.

	// ofThisNode says that the job belongs to one of this node's users. The job can then be found by its name, counts against the user's
	// job limit, and has a history record. The field is false for a delegated job, which is tracked by the nodes that run it.
	ofThisNode bool
	// reservesSpace says that the job protects its layers from eviction, and fails if they do not fit into the cache.
	reservesSpace bool
	// needsPrestageRoom says that the job must also pass the space check in Options.PrestageRoom before it downloads its layers.
	needsPrestageRoom bool
	// listsImage says that the job adds the image to the list of cached images when the download is complete. It is set only for jobs
	// without a mount, because mounting already adds an image to the list.
	listsImage bool
	// listsFiles says that the job adds the image to the list of cached images as soon as all its files are on this node. Some
	// files may still be read from an earlier version of the image at that point.
	listsFiles bool
	// keepsReusePlan says that the job must not delete its cached reuse plan, because the plan is pinned together with the image. A reuse
	// plan lists the files that are read from earlier versions of the image.
	keepsReusePlan bool
	// publishes says that the job may write indexes and a startup profile to the index location.
	publishes bool
	// renewsCredentials says that the job may be given the node's own registry credentials, because no user will send new ones.
	renewsCredentials bool
	// skipsAccessChecks says that the job's user may read everything in the cache.
	skipsAccessChecks bool
}

// traitsOf decides what the job of a request may do.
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
		// Require a single-node job, so that a peer cannot use this node's credentials. A peer can start a job with any name and user, but
		// must itself be one of the job's nodes, so a single-node job cannot come from a peer.
		renewsCredentials: len(q.Hosts) == 1 && (unscheduled || prestage && q.UID == 0),
		skipsAccessChecks: q.Privileged(),
	}
}

// traits returns what the job may do. The result can change when a later staging request is merged into the job's request.
func (j *Job) traits() traits { return traitsOf(j.Request(), j.swarm.Owner) }
