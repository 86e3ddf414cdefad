package swarm

import (
	"cmp"
	"errors"
	"fmt"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/history"
	"github.com/muster-hpc/muster/agent/internal/swarm/progress"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/internal/sitepolicy"
)

func (j *Job) fail(err error) {
	q, log, code := j.Request(), j.swarm.Log, j.swarm.o.ExitCode(err)
	if e, ok := errors.AsType[*control.Error](err); ok {
		code = e.Code
	}
	log.Error("a stage failed", "job", j.ID, "image", q.Image, "cause", err)
	event, outcome := "stage-failed", "failed"
	if sitepolicy.IsRefusal(err) && !sitepolicy.IsFailure(err) {
		event, outcome = "refused", "refused"
	}
	if sitepolicy.IsFailure(err) {
		j.swarm.policyFailed.Store(time.Now().Unix())
	}
	log.Audit(event, "job", j.ID, "image", q.Image, "uid", q.UID, "cause", err.Error())
	log.Stages.WithLabelValues(outcome).Inc()
	j.Progress.Fail(err, code)
	j.saveHistory()
	j.expire()
}

// PolicyFailed returns when a job last failed because the site's policy did not answer.
func (sw *Swarm) PolicyFailed() time.Time { return time.Unix(sw.policyFailed.Load(), 0) }

// reached records a readiness level. The request is done at the one that it asked for.
func (j *Job) reached(r control.Ready) {
	if q := j.Request(); !j.Progress.State().Done() && progress.Satisfies(r, q.Ready) {
		j.swarm.Resolver.RecordUse(q, j.Session.Plan, *j.Image())
	}
	if sentence := j.whyNotShared(); sentence != "" {
		j.Progress.Update(func(s *control.HostState) { s.Fallback = cmp.Or(s.Fallback, sentence) })
	}
	q, done := j.request.reach(r, j.Progress)
	if log, seconds := j.swarm.Log, time.Since(j.Progress.Began).Seconds(); done {
		log.Stages.WithLabelValues("done").Inc()
		log.StageSeconds.Observe(seconds)
		log.Audit("stage", "job", j.ID, "image", q.Image, "digest", string(j.Session.Plan.Spec.Manifest), "uid", q.UID,
			"ready", string(r), "seconds", seconds)
	}
	if done || r == control.Complete {
		j.saveHistory()
	}
}

// whyNotShared returns a sentence for the user if this node downloads what other nodes may have, and otherwise "".
func (j *Job) whyNotShared() string {
	busy, slow, isolation := j.Session.BusyPeer(), j.Session.SlowParent(), j.Session.Isolation()
	peersSufficed := j.Progress.FromPeers.Load() > 0 && !j.Session.ExceedsShare()
	switch {
	case busy != "":
		return fmt.Sprintf("node %s has downloaded data that node %s may have, because %[2]s has recently been too busy or too slow to reach; "+
			"stage the image beforehand, or ask the administrator about their links, agent.busy-cpu and agent.serve-others", j.swarm.o.Name, busy)
	case isolation != "" && j.Progress.Cached.Load() < j.Session.Plan.Size && !peersSufficed:
		return isolation
	case slow != "":
		return fmt.Sprintf("node %s has downloaded more than its share of the image, because data from node %s reached it too slowly; "+
			"if the image's source is slow, stage it beforehand, and otherwise ask the administrator to check both nodes", j.swarm.o.Name, slow)
	}
	return ""
}

// reachedLocal records the end of the first round.
func (j *Job) reachedLocal() {
	if j.traits().listsFiles {
		j.list(*j.Image())
	}
	j.space.releaseUnused()
	j.Progress.Update(func(s *control.HostState) { s.Local = true })
	j.Progress.Event(control.PointLocal, 0)
	if j.Progress.State().Ready == control.Mounted {
		j.reached(control.Warm)
	}
	j.Consumer.SyncCredentials()
	j.saveHistory()
	j.swarm.Node.AnnounceSoon()
}

// currentState is the job's state with what is cached now: data can be lost after the image was complete.
func (j *Job) currentState() control.HostState {
	s := j.Progress.State()
	if j.Plan() == nil {
		return s
	}
	s.Present = j.Session.Present()
	s.Local = s.Local && j.donors.hasFiles()
	if s.Ready == control.Complete && s.Present < s.Total {
		s.Ready = control.Mounted
	}
	return s
}

// Status describes the job as of now.
func (j *Job) Status() control.JobStatus {
	q := j.Request()
	s := control.JobStatus{Job: q.Job, Image: q.Image, UID: int64(q.UID), Hosts: q.Names(), Began: j.Progress.Began, State: j.currentState()}
	s.Digest, s.Plan = j.resolved()
	if j.restored { // this agent has only verified the cache, so report the times that were recorded before the restart
		s.Began, s.State.Phases, s.State.Took = j.earlier.Began, j.earlier.State.Phases, j.earlier.State.Took
	}
	return s
}

// summary is the job's history record as of now.
func (j *Job) summary() control.Record {
	q := j.Request()
	r := control.Record{
		ID: j.ID, Job: q.Job, Image: q.Image, UID: int64(q.UID), Asked: q.Ready, Began: j.Progress.Began.Round(0),
		Boot: j.clock.Boot, Up: j.clock.Up, State: j.Progress.State(), Work: j.Progress.Work(), Waits: j.Progress.Waits(),
	}
	j.addWaits(&r)
	if p := j.Plan(); p != nil {
		r.Digest, r.Plan, r.Layers = p.Spec.Manifest, p.ID, len(p.Layers)
		if r.State.Ready != control.Complete && r.State.Bytes.Origin > 0 { // a lazy start may be over before this is known
			r.State.Fallback = cmp.Or(r.State.Fallback, j.whyNotShared())
		}
		if n := p.LargestUnindexed(); n >= 0 {
			r.StartWait.Unindexed, r.StartWait.NoSeekPoints = q.Image, j.indexes.IsDerived(n)
		}
	}
	r.Hosts = recordedHosts(q)
	return r
}

func recordedHosts(q resolve.Request) (hosts []string) {
	for _, h := range q.Hosts {
		hosts = append(hosts, h.Name+"="+h.Addr)
	}
	return hosts
}

func (j *Job) saveHistory() {
	if !j.needsRecord() || j.traits().Member { // a member's records are saved in the user's home
		return
	}
	if j.ctx.Err() != nil {
		j.Progress.Release() // the context's callback may not have run yet
	}
	if err := j.swarm.History.Save(j.summary()); err != nil {
		j.swarm.Log.Warn("cannot save a history record; the job will be missing from reports", "job", j.ID, "cause", err)
	}
}

// needsRecord reports whether the job belongs in the history and was not already recorded before an agent restart.
func (j *Job) needsRecord() bool {
	return !j.restored && j.traits().ofThisNode && !j.Request().Condition.CachedOnly && !j.wasDeclined()
}

// wasDeclined reports whether the job is a lease whose control.LeaseCondition was not met.
func (j *Job) wasDeclined() bool {
	_, declined := control.Declined(j.Stalled())
	return declined
}

// Records returns the history records of the current jobs.
func (sw *Swarm) Records() (list []control.Record) {
	for _, j := range sw.Jobs() {
		if j.needsRecord() {
			list = append(list, j.summary())
		}
	}
	return list
}

// FirstRead records when a program first read from a job's image.
func (sw *Swarm) FirstRead(c control.Caller, q control.FirstReadRequest) error {
	now := history.Now()
	add := func(s *control.HostState, began time.Duration) {
		at := now.Up - max(q.Ago, 0) - began
		if _, known := s.At(control.PointFirstExec); !known && at > 0 {
			s.Phases = append(s.Phases, control.Phase{Name: control.PointFirstExec, Start: at, End: at})
		}
	}
	if j := sw.Job(q.Job); j != nil && !j.restored && (c.Root() || c.UID == j.Request().UID) {
		j.Progress.Update(func(s *control.HostState) { add(s, j.clock.Up) })
		if j.Progress.State().Done() {
			j.saveHistory()
		}
		return nil
	}
	return sw.History.Update(q.Job, func(r *control.Record) error {
		if !c.Root() && int64(c.UID) != r.UID {
			return fmt.Errorf("%w: stage %s is another user's", control.ErrRefused, q.Job)
		}
		if r.Boot == now.Boot {
			add(&r.State, r.Up)
		}
		return nil
	})
}
