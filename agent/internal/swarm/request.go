package swarm

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/procuse"
	"github.com/muster-hpc/muster/agent/internal/swarm/progress"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/await"
)

// A request is what is wanted of a job. Later requests with the same ID are merged into it.
type request struct {
	claimed chan struct{} // closed by the first real request
	owned   chan struct{} // closed when the job gets an owner
	timeout *time.Timer

	mu      sync.Mutex
	current resolve.Request
	payer   payer // of the first real request
	owner   jobOwner
	asked   time.Time         // of the latest request that has an owner
	outside time.Time         // of the latest one from outside any job
	within  []string          // the latest values of Request.Within: the tasks of an array repeat each other's stage
	callers []procuse.Process // local processes that have asked for a job that may give way
}

func newRequest(q resolve.Request) *request {
	return &request{claimed: make(chan struct{}), owned: make(chan struct{}), timeout: time.NewTimer(q.Limit()), current: q, payer: payerOf(q)}
}

func (r *request) get() resolve.Request {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.current
}

func (r *request) getPayer() payer {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.payer
}

// merge claims the job, or raises the readiness that is wanted.
func (r *request) merge(q resolve.Request, state *progress.Tracker) {
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case q.Announced:
		return
	case !await.Closed(r.claimed):
		q.Array = cmp.Or(q.Array, r.current.Array) // a node's hooks may not know it
		// Keep the original Delegation. A job cannot become delegated later, because Job.seedLeases is allocated only when the job is created.
		q.Delegation = r.current.Delegation
		r.current, r.payer = q, payerOf(q)
		close(r.claimed)
	case progress.Satisfies(r.current.Ready, q.Ready):
		return
	}
	r.current.Ready, r.current.Timeout = q.Ready, q.Timeout
	r.timeout.Reset(q.Limit())
	state.Update(func(s *control.HostState) {
		if s.Phase == control.PhaseDone && !progress.Satisfies(s.Ready, q.Ready) {
			s.Phase = "fetch"
		}
	})
}

// own gives the job an owner. The first one restarts the staging timeout, because nobody was waiting for the job on this node until now.
// If a later request has another owner, the job is no longer one that gives way.
func (r *request) own(owner jobOwner, q resolve.Request) {
	if owner == unowned {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	switch r.owner {
	case unowned:
		r.owner = owner
		r.timeout.Reset(q.Limit())
		close(r.owned)
	case ownedByStep, ownedByUser:
		if owner != r.owner {
			r.owner = ownedByJob
		}
	}
	r.asked = time.Now()
	if q.Within == "" {
		r.outside = r.asked
	}
	r.current.Within, r.current.StagedOn = cmp.Or(q.Within, r.current.Within), q.StagedOn
	r.addWithin(q.Within)
	if r.owner == ownedByStep || r.owner == ownedByUser {
		r.callers = slices.DeleteFunc(r.callers, procuse.Process.HasExited)
		if caller, ok := procuse.Find(q.CallerPID); ok && !slices.Contains(r.callers, caller) {
			r.callers = append(r.callers, caller)
		}
	}
}

// maxWithin is about the number of jobs that a node can run at once.
const maxWithin = 256

// addWithin requires r.mu.
func (r *request) addWithin(name string) {
	if name != "" && !slices.Contains(r.within, name) {
		r.within = append(r.within[max(0, len(r.within)+1-maxWithin):], name)
	}
}

// addAskingJobs takes over the askingJobs of an earlier attempt or agent.
func (r *request) addAskingJobs(names []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, name := range names {
		r.addWithin(name)
	}
}

// askingJobs lists the scheduler's jobs that have asked for the stage.
func (r *request) askingJobs() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.within)
}

// withdraw removes a name from askingJobs.
func (r *request) withdraw(name string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.within = slices.DeleteFunc(r.within, func(other string) bool { return other == name })
	if len(r.within) > 0 {
		r.current.Within = r.within[len(r.within)-1]
	}
}

// wasAskedOutsideJobs reports whether that has happened within namedGrace.
func (r *request) wasAskedOutsideJobs() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return time.Since(r.outside) < namedGrace
}

func (r *request) getOwner() jobOwner {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.owner
}

func (r *request) lastAsked() time.Time {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.asked
}

func (r *request) hasLiveCaller() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.ContainsFunc(r.callers, func(p procuse.Process) bool { return !p.HasExited() })
}

// reach records a readiness level, and reports whether that is the one wanted.
func (r *request) reach(level control.Ready, state *progress.Tracker) (_ resolve.Request, done bool) {
	r.mu.Lock() // merge may raise the wanted level
	defer r.mu.Unlock()
	return r.current, state.Reach(level, r.current.Ready)
}

func (r *request) setSecret(secret map[string]string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.current.Secret = secret
}

// addSecret reports whether the credentials are new.
func (r *request) addSecret(later map[string]string) (changed bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	secret := origin.Secrets(r.current.Secret).Renewed(later)
	if secretSize(secret) > maxSecret {
		secret = later
	}
	changed = !maps.Equal(secret, r.current.Secret)
	r.current.Secret = secret
	return changed
}
