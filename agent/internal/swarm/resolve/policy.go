package resolve

import (
	"context"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/origin"
)

// approvalTTL is how long a job's further containers need no new answer from the site's policy.
const approvalTTL = time.Hour

type approval struct {
	job, image string
	uid        uint32
	removals   int64 // before it
}

// approve applies the site's policy, except to an image that containerd already has or whose lease is being renewed.
func (r *Resolver) approve(ctx context.Context, q Request, img origin.Image) error {
	isRepeated := q.Leased && r.approved.Has(approval{q.Job, pinned(img), q.UID, r.removals.Load()})
	if r.Approve == nil || q.Pulled || q.Resumed || isRepeated {
		return nil
	}
	return r.Approve(ctx, img, q.UID)
}

// noteApproved is called on each node that has a plan, whose resolver has applied the policy. Only a scheduler's names stand for one job.
func (r *Resolver) noteApproved(q Request, img origin.Image) {
	key := approval{q.Job, pinned(img), q.UID, r.removals.Load()}
	isScheduled := strings.HasPrefix(q.Job, "slurm-") || strings.HasPrefix(q.Job, "flux-")
	if q.Leased && !q.Resumed && isScheduled && !r.approved.Has(key) {
		r.approved.Put(key, true, approvalTTL)
	}
}

// ForgetApprovals is called when an administrator removes an image, which a requeued job must not fetch again unasked.
func (r *Resolver) ForgetApprovals() { r.removals.Add(1) }
