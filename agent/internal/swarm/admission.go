package swarm

import (
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/progress"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/internal/await"
)

// A jobOwner is who will end a job on this node.
type jobOwner int

const (
	// unowned is a job that the scheduler has announced or a peer has asked for. It mounts nothing; see ownership.go.
	unowned        jobOwner = iota
	ownedByJob              // a scheduler's epilog, containerd, or the agent itself
	ownedByStep             // the same, but the job's next step may take its space; see reclaim.go
	ownedByUser             // 'muster unstage', which may never come; see reclaim.go
	ownedByLease            // the process that has called Lease
	ownedByOutside          // the nodes for which this one is an outside seed
)

// ownerOf returns the owner that a request gives its job. from names the peer that sent it, and is empty for a local request.
func ownerOf(q resolve.Request, from string) jobOwner {
	isAskedOnEachNode := q.Here || q.Leased
	switch {
	case q.Announced:
		return unowned
	case q.Delegation != "":
		return ownedByOutside
	case isAskedOnEachNode && from != "":
		return unowned
	case q.Leased:
		return ownedByLease
	case q.ForStep:
		return ownedByStep
	case q.StagedOn != "", !q.Here && hasDefaultName(q): // releases up to 0.3.0 do not send StagedOn
		return ownedByUser
	}
	return ownedByJob
}

// A jobState is how far a job has come on this node.
type jobState int

const (
	stateAbsent  jobState = iota // not in the table
	stateStaging                 // its goroutine is running; the image may be in use already
	stateStaged                  // its goroutine has returned
	stateFailing                 // it has failed, and its goroutine has not returned yet
	stateFailed
)

// jobFacts is all that admission knows of a job.
type jobFacts struct {
	state       jobState
	owner       jobOwner
	mounted     bool
	onlyFetches bool          // a user has staged it with --no-mount
	isAwaited   bool          // it is not yet as ready as asked
	ready       control.Ready // what the cache has now; set in stateStaged
	try         string        // see resolve.Request.Try
	// needsCredentials says that the image could not be resolved, and that no request of its user has arrived yet.
	needsCredentials bool
}

// facts may be called on nil.
func (j *Job) facts() jobFacts {
	if j == nil {
		return jobFacts{}
	}
	f := jobFacts{state: j.state(), owner: j.request.getOwner(), mounted: j.inUse(), try: j.Request().Try}
	q := j.Request()
	f.onlyFetches, f.isAwaited = j.Claimed() && q.NoMount && !q.Here && !q.Leased && q.Job != resolve.ContainerdJob, !j.Progress.Done()
	f.needsCredentials = !j.Claimed() && j.resolution.GaveUp()
	if f.state == stateStaged {
		f.ready = j.currentState().Ready
	}
	return f
}

func (j *Job) state() jobState {
	switch finished, failed := await.Closed(j.finished), j.failed(); {
	case failed && finished:
		return stateFailed
	case failed:
		return stateFailing
	case finished:
		return stateStaged
	}
	return stateStaging
}

// An admission is what becomes of a request.
type admission int

const (
	admitNew     admission = iota // start a job, in place of the one with this ID if there is one
	admitMerge                    // the job takes over the request's readiness, owner and credentials
	admitObserve                  // the request only gets the job's result
	admitLater                    // the request must wait for the job, which it would replace
)

// admit decides on a request, given the job that has its ID.
func admit(job jobFacts, q resolve.Request, from string) admission {
	hasFailed := job.state == stateFailing || job.state == stateFailed
	lacksMount := job.onlyFetches && !q.NoMount && !q.Announced && !hasFailed
	isSameCall := q.Try != "" && q.Try == job.try
	switch {
	case job.state == stateAbsent:
		return admitNew
	case q.Announced && job.mounted, job.owner == ownedByOutside:
		return admitObserve
	case hasFailed && job.owner == ownedByLease && from != "":
		// Swarm.lease is about to clean up, but knows only the failed job, so nothing would end a new one.
		return admitObserve
	case job.needsCredentials && !q.Announced:
		return admitNew
	case job.state == stateFailing, job.state == stateFailed && isSameCall:
		return admitObserve
	case lacksMount && job.isAwaited:
		return admitLater
	case lacksMount:
		return admitNew
	case job.state == stateStaging, job.state == stateStaged && progress.Satisfies(job.ready, q.Ready):
		return admitMerge
	}
	return admitNew
}
