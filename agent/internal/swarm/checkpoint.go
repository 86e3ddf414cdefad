package swarm

import (
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
)

// A Checkpoint is what a job needs to continue another whose image is in use.
type Checkpoint struct {
	Spec []byte
	// Accepted says that the job fetched its layers itself, so its nodes may read them without another access check.
	Accepted bool
	Path     string // where programs see the image
}

// Checkpoint describes a job that has a plan.
func (j *Job) Checkpoint() Checkpoint {
	return Checkpoint{Spec: j.Session.Plan.Encoded, Accepted: j.Session.Access.OwnsLayers(), Path: j.Progress.State().Mount}
}

func (j *Job) resume(c Checkpoint) {
	j.accepted = c.Accepted
	j.resolution.Offer(resolve.Replan(c.Spec))
	j.Progress.Update(func(s *control.HostState) { s.Mount = c.Path })
}

// Restore continues a job of the previous agent. It calls adopt before the job runs.
func (sw *Swarm) Restore(id string, q resolve.Request, c Checkpoint, adopt func(*Job)) {
	j := sw.newJob(id, q)
	j.resume(c)
	adopt(j)
	known, err := sw.History.Find(id)
	j.restored = err == nil && known.State.Done()
	close(j.request.claimed)
	sw.mu.Lock()
	defer sw.mu.Unlock()
	sw.start(j, "")
}
