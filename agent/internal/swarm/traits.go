package swarm

import (
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
)

// traits say what a job may do. The rest of this package asks for a trait, and does not test which kind of request a job has.
type traits struct {
	policy.Traits // decide when the job's background work runs

	// ofThisNode says that the job belongs to one of this node's users. Such a job can be found by its name, counts against
	// its user's limit, and has a history record. A delegated job has all of that on its own nodes.
	ofThisNode bool
	// reservesSpace says that the job protects its layers from eviction, and fails if they do not fit into the cache.
	reservesSpace bool
	// needsPrestageRoom says that Options.PrestageRoom must also accept the job's layers.
	needsPrestageRoom bool
	// listsImage says that the job adds its complete image to the cache's list of images, because no mount will do that.
	listsImage bool
	// listsFiles says that the job already does so when it has all files, some of them from an earlier version.
	listsFiles bool
	// keepsReusePlan says that a reuse plan which is cached under the job's ID is pinned with the image, and must stay.
	keepsReusePlan bool
	// publishes says that the job may write indexes and a startup profile to the index location.
	publishes bool
	// renewsCredentials says that the job may get the node's own credentials, because it has no user to send new ones.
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
			Lazy: q.Ready == control.Mounted, Unscheduled: unscheduled, Member: member,
		},
		ofThisNode:        !delegated,
		reservesSpace:     !delegated,
		needsPrestageRoom: prestage,
		listsImage:        q.NoMount && q.Layers == 0,
		listsFiles:        q.NoMount && !delegated,
		keepsReusePlan:    q.Pulled,
		publishes:         !member && q.Layers == 0,
		// A peer can start a job under any name and user, but only a job that has that peer among its nodes.
		renewsCredentials: len(q.Hosts) == 1 && (unscheduled || prestage && q.UID == 0),
		skipsAccessChecks: q.Privileged(),
	}
}

// traits returns what the job may do. The answer changes when a request claims the job or raises its readiness.
func (j *Job) traits() traits { return traitsOf(j.Request(), j.swarm.Owner) }
