package swarm

import (
	"cmp"
	"errors"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/internal/swarm/telemetry"
	"github.com/muster-hpc/muster/internal/outage"
)

// A callersWait is what a command has waited before it sent its request.
type callersWait struct{ setup, lookup time.Duration }

// BeginWait records, for reports and metrics, that the sender of q is blocked on this node until the job is ready, has failed or has
// ended. A caller that may give up earlier calls end.
func (j *Job) BeginWait(q resolve.Request) (end func()) {
	if q.Waited < 0 || q.Announced || q.Delegation != "" || !delaysAJob(q) {
		return func() {}
	}
	j.beforeRequest.CompareAndSwap(nil, &callersWait{q.Setup, q.Waited})
	end = j.Progress.BeginWait(j.waiting, q.Step, q.Setup+q.Waited)
	name := control.PartLaterStep
	if len(q.Hosts) < len(j.Request().Hosts) {
		name = control.PartSubsetStep
	}
	j.Progress.AddLaterWait(j.waiting, name, q.Setup+q.Waited, q.CredentialHelper)
	return end
}

// AddMountWait records the time that a user's process has just taken to open the staged image.
func (j *Job) AddMountWait(took time.Duration) {
	if delaysAJob(j.Request()) {
		j.Progress.AddMountWait(j.waiting, took)
	}
}

// delaysAJob is false for a user's command outside any job, such as 'muster index push' on a login node.
func delaysAJob(q resolve.Request) bool { return !q.Leased || !isOutsideJobs(q.Job, len(q.Hosts)) }

func isOutsideJobs(name string, nodes int) bool { return nodes == 1 && defaultName.MatchString(name) }

// A payer says who bears the waits of a user's 'muster stage'. It is zero for other requests.
type payer struct {
	job    string // the scheduler's job in which the command ran
	nobody bool   // the command only fills the nodes' caches, outside any job
}

func payerOf(q resolve.Request) payer {
	return payer{job: q.Within, nobody: q.NoMount && q.StagedOn != "" && q.Within == ""}
}

// waitingOf returns where a request's waits count. Those that delay no job stay out of the node's metric, and share no time with jobs.
func (sw *Swarm) waitingOf(q resolve.Request) *telemetry.Waiting {
	if payerOf(q).nobody {
		return new(telemetry.Waiting)
	}
	return &sw.Log.Waiting
}

// addWaits completes the job's record.
func (j *Job) addWaits(r *control.Record) {
	r.StartWait, r.Step = j.Progress.StartWait()
	payer := j.request.getPayer()
	r.Within, r.StartWait.Beforehand = payer.job, payer.nobody
	if !j.traits().Member { // a member does not see the node's other waits
		r.Share = j.Progress.Share(j.waiting)
	}
	if j.Request().Leased && len(r.StartWait.Spans) > 0 {
		nameWaitBeforeLease(r.StartWait, *cmp.Or(j.beforeRequest.Load(), new(callersWait)))
	}
	s, q := &r.State, j.Request()
	r.Launch = launchOf(q, r.Step)
	r.StartWait.IdleNodes, r.StartWait.CredentialHelper = q.IdleNodes, q.CredentialHelper
	r.StartWait.SharedDir = q.OwnFiles && !q.Leased && !j.traits().Member
	if w := r.StartWait; q.ForCopy && s.Phase != control.PhaseFailed {
		w.Fetching = j.Progress.RegistryBusy.Elapsed()
		for i, span := range w.Spans {
			if span.Name != control.PartResolve && span.Name != control.PartSetup {
				w.Spans[i].Name = control.PartPull
			}
		}
	}
	isUnfinished := s.Phase != control.PhaseDone
	hasNoRoute := q.OwnCopy != "" && outage.IsNoRoute(errors.New(s.Error))
	fallsBack := q.CallerCanStart() || hasNoRoute
	switch {
	case fallsBack && s.Phase == control.PhaseFailed && s.Code == control.CodeUnreachable:
		s.Offline, s.Fallback = true, "the start fell back on the user's cached copy: "+s.Error
	case isUnfinished && j.ranOwnCopy.Load():
		s.Fallback = cmp.Or(s.Fallback, "the user's cached copy was started, without waiting for the agent's download")
	case !s.Done() && j.wasLeft.Load(): // no epilog says so, and the next lease is no retry
		s.Over = true
		return
	default:
		return
	}
	s.Phase, s.Error, s.Code = control.PhaseDone, "", 0
}

// launchOf returns the control.Record.Launch of a request. Several steps may use one revision of an image file.
func launchOf(q resolve.Request, step string) string {
	switch {
	case len(q.Hosts) < 2 || q.Revision == "":
		return ""
	case q.Leased:
		return strings.TrimPrefix(q.Revision, leasePrefix)
	case step != "":
		return q.Revision + " in step " + step
	}
	return ""
}

// nameWaitBeforeLease splits the caller's setup off the first span, and then its own lookup of the tag, which lasted until the job began.
// If a peer has begun the job, they may end later than that.
func nameWaitBeforeLease(w *control.StartWait, before callersWait) {
	first := w.Spans[0]
	setup := control.Phase{Name: control.PartSetup, Start: first.Start, End: min(first.Start+before.setup, first.End)}
	lookup := control.Phase{Name: control.PartResolve, Start: setup.End, End: max(min(setup.End+before.lookup, first.End), 0)}
	if lookup.End > first.Start {
		w.Spans[0].Start = lookup.End
		w.Spans, w.Resolving = append([]control.Phase{setup, lookup}, w.Spans...), w.Resolving+lookup.End-lookup.Start
	}
}

// stageFor begins the job of a peer on which a command waits for all nodes.
func (sw *Swarm) stageFor(from string, q resolve.Request) error {
	j, err := sw.beginFor(from, q)
	if err == nil && !q.Here {
		j.BeginWait(q)
	}
	return err
}
