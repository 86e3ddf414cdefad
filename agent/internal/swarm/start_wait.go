package swarm

import (
	"time"

	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
)

// BeginWait records, for reports and metrics, that the sender of q is blocked on this node until the job is ready, has failed or has
// ended. A caller that may give up earlier calls end.
func (j *Job) BeginWait(q resolve.Request) (end func()) {
	if q.Waited < 0 || q.Announced || q.Delegation != "" {
		return func() {}
	}
	return j.Progress.BeginWait(&j.swarm.Log.Waiting, q.Step, q.Waited)
}

// AddMountWait records the time that a user's process has just taken to open the staged image.
func (j *Job) AddMountWait(took time.Duration) { j.Progress.AddMountWait(&j.swarm.Log.Waiting, took) }

// stageFor begins the job of a peer on which a command waits for all nodes.
func (sw *Swarm) stageFor(from string, q resolve.Request) error {
	j, err := sw.beginFor(from, q)
	if err == nil && !q.Here {
		j.BeginWait(q)
	}
	return err
}
