package report

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/internal/interval"
)

const (
	slowStart  = 2.0  // seconds of waiting from which a start is explained
	delayShare = 0.25 // of a wait, from which a phase is listed
)

// A Delay is a phase that made a whole start slow.
type Delay struct {
	Phase   string  `json:"phase"`   // start, requeue, setup, request, rendezvous, retry, resolve, index, checks, mount, download, pull, copy, other task, later step (on some nodes), pod or read
	Seconds float64 `json:"seconds"` // duration on the node that waited longest
	Cause   string  `json:"cause"`
	Remedy  string  `json:"remedy"`
	Kind    Cause   `json:"kind"` // CauseUnknown if the time is unexplained
}

// The kinds that only a Delay has.
const (
	causeLateNode Cause = "late node"
	causeFailure  Cause = "failure"
	causeNoIndex  Cause = "no index"
	causeNoPeers  Cause = "no peers"
	causePull     Cause = "pull"
	causeHelper   Cause = "credential helper"
)

// An explainer finds the causes of the waits of one run.
type explainer struct {
	r       *Report
	by      route
	run     []*visit
	longest *visit   // the node that waited longest
	ofImage []*visit // all of the job's visits for the same image
}

// witnesses returns the run, and the visits of other stages that waited for the same image meanwhile. Stages share their requests, and
// only the one that makes a request measures it.
func (e explainer) witnesses() []*visit {
	all := slices.Clone(e.run)
	for _, v := range e.ofImage {
		if v.overlaps(e.longest) && v.ID != e.longest.ID {
			all = append(all, v)
		}
	}
	return all
}

func longestWait(visits []*visit) *visit {
	return slices.MaxFunc(visits, func(a, b *visit) int { return cmp.Compare(length(a.own), length(b.own)) })
}

// explain sets the slow nodes and the delays of a report.
func (r *Report) explain(by route, run, earlier, ofImage []*visit) {
	r.Slow = slowHosts(r, by)
	r.wasDisrupted = len(earlier) > 0 || slices.ContainsFunc(run, func(v *visit) bool {
		w := measured(v.Record)
		wasOverlapped := v.unwaited() >= max(slowStart/2, v.took()/10) // its wait says nothing about the download's speed
		wasDown := w.Downtime.Seconds() >= v.noticeableDelay()
		return wasOverlapped || wasDown || v.State.Offline || max(v.phases[phaseRetry], w.FailedAt.Seconds()) >= slowStart
	})
	e := explainer{r, by, run, longestWait(run), ofImage}
	if r.Reads != nil {
		r.slowSender = slowSender(e.hostsDuringReads(), r.Reads.Seconds)
		r.Reads.Source = e.readSource()
		if e.diskMayPassForNetwork() {
			r.slowSender, r.Reads.Source = "", sourceUnknown
		}
		r.originRate = e.originRate()
	}
	r.Delays = slices.Concat(e.lateStart(), e.earlierRun(earlier), e.start(), e.reads())
	e.blameIsolation(r.Delays)
	r.wasDisrupted = r.wasDisrupted || slices.ContainsFunc(r.Delays, func(d Delay) bool {
		waitedForNodes := d.Phase == control.PartRendezvous && d.Kind != CauseUnknown
		precedesDownload := d.Phase == phaseRequest || d.Phase == phaseResolve
		wasHeldUp := precedesDownload && d.Seconds >= e.longest.noticeableDelay()
		return waitedForNodes || wasHeldUp || d.Kind == causeAgent
	})
	slices.SortStableFunc(r.Delays, func(a, b Delay) int { return cmp.Compare(b.Seconds, a.Seconds) })
}

func (e explainer) lateStart() []Delay {
	last := slices.MaxFunc(e.r.Hosts, func(a, b Host) int { return cmp.Compare(a.Start, b.Start) })
	isExplained := e.longest.phases[control.PartRendezvous] >= enough*last.Start
	// A node that has given up on its agent waits in a stage of its own. Its agent may join this one later.
	waitedElsewhere := slices.ContainsFunc(e.witnesses(), func(v *visit) bool {
		return v.State.Host == last.Host && strings.Contains(v.State.Fallback, failedAgent)
	})
	waitedElsewhere = waitedElsewhere || e.waitedInOtherStages(last) >= enough*last.Start
	hasAsked := slices.ContainsFunc(e.run, func(v *visit) bool { return v.State.Host == last.Host && v.asked && !e.r.missedFirstStep(v) })
	if isExplained || waitedElsewhere || !hasAsked || last.Start < max(slowStart, delayShare*e.r.Makespan) {
		return nil
	}
	who := "node " + last.Host
	if late := slices.DeleteFunc(slices.Clone(e.r.Hosts), func(h Host) bool { return h.Start < enough*last.Start }); len(late) > 1 {
		who = fmt.Sprintf("%d nodes, last of all %s,", len(late), last.Host)
	}
	cause := who + " began later than the others, which does not count as waiting for the image"
	return []Delay{{"start", last.Start, cause, e.by.lateStart(), causeLateNode}}
}

// waitedInOtherStages returns the seconds by which a node began later because it was still waiting for the same image.
func (e explainer) waitedInOtherStages(h Host) float64 {
	from := instant(e.r.Began)
	until := from + int64(h.Start*float64(time.Second))
	var waits []span
	for _, v := range e.ofImage {
		if v.State.Host != h.Host || v.ID == e.longest.ID {
			continue
		}
		for _, s := range v.own {
			if s.Start < until && s.End > from {
				waits = append(waits, span{Start: max(s.Start, from), End: min(s.End, until)})
			}
		}
	}
	return length(interval.Union(waits))
}

// earlierRun explains the longest wait before the job was requeued.
func (e explainer) earlierRun(visits []*visit) []Delay {
	if len(visits) == 0 {
		return nil
	}
	e.run, e.longest = visits, longestWait(visits)
	e.r = &Report{Job: e.r.Job, Image: e.r.Image, Asked: e.r.Asked} // the slow nodes and the bytes are those of the latest run
	all := e.start()
	for i := range all {
		all[i].Phase, all[i].Cause = "requeue", all[i].Cause+", in an earlier run"
	}
	return all
}

// start explains the long phases of the node that waited longest.
func (e explainer) start() (all []Delay) {
	total := length(e.longest.own)
	if total < slowStart && !e.addsUp(total) {
		return nil
	}
	phases := maps.Clone(e.longest.phases)
	if e.r.Asked == control.Complete && e.unindexed() != "" { // an index would not have shortened the wait
		phases[phaseDownload] += phases[phaseIndex]
		delete(phases, phaseIndex)
	}
	longestPhase := slices.Max(slices.Collect(maps.Values(phases)))
	for _, phase := range slices.Sorted(maps.Keys(phases)) {
		if seconds := phases[phase]; seconds >= min(delayShare*total, longestPhase) {
			d := e.causeOf(phase, seconds)
			if paused, found := pausedAgent(e.r.Hosts, phase, seconds); found && d.Kind == CauseUnknown {
				d = e.pausedDelay(paused)
			}
			// The writes are not timed by phase, so they must exceed what the other phases could account for.
			if v := e.longest; d.Kind == CauseUnknown && onDisk(v.Work) >= total-enough*seconds {
				d = Delay{Kind: CauseDisk, Cause: slowDiskCause(v.State.Host), Remedy: remedies[CauseDisk]}
			}
			d.Phase, d.Seconds = cmp.Or(d.Phase, phase), seconds
			all = addDelay(all, d)
		}
	}
	return all
}

// addDelay appends d, or adds its time to a delay with the same cause, such as an outage that spans two phases.
func addDelay(all []Delay, d Delay) []Delay {
	i := slices.IndexFunc(all, func(other Delay) bool { return other.Cause == d.Cause })
	if i < 0 {
		return append(all, d)
	}
	all[i].Seconds += d.Seconds
	return all
}

// addsUp reports whether a start of some seconds is one of several on its node that are slow together.
func (e explainer) addsUp(seconds float64) bool {
	var all float64
	for _, v := range e.ofImage {
		if v.State.Host == e.longest.State.Host {
			all += length(v.own)
		}
	}
	return seconds >= slowStart/2 && all >= 2*slowStart
}

func (e explainer) causeOf(phase string, seconds float64) Delay {
	// A node that gets its data from a peer just waits while that peer's attempts fail.
	retried := slices.MaxFunc(e.run, func(a, b *visit) int { return cmp.Compare(a.phases[phaseRetry], b.phases[phaseRetry]) })
	needsData := phase == phaseIndex || phase == phaseDownload
	if needsData && retried.phases[phaseRetry]-e.longest.phases[phaseRetry] >= enough*seconds {
		e.longest, phase = retried, phaseRetry
	}
	// Likewise while the request of a peer, which is to fetch a share, has not reached its agent.
	stuck := slices.MaxFunc(e.run, func(a, b *visit) int { return cmp.Compare(a.phases[phaseRequest], b.phases[phaseRequest]) })
	if needsData && phase != phaseRetry && stuck.phases[phaseRequest]-e.longest.phases[phaseRequest] >= enough*seconds {
		if _, isMeasured := e.bottleneck(seconds); !isMeasured {
			e.longest, phase = stuck, phaseRequest
		}
	}
	needsCredentials := phase == phaseRequest || phase == phaseResolve
	if needsCredentials && e.most(func(v *visit) float64 { return measured(v.Record).CredentialHelper.Seconds() }) >= enough*seconds {
		return slowHelper("")
	}
	switch phase {
	case phaseRequest:
		return e.unexplained("before the agent of node %s got the request")
	case control.PartSetup:
		return e.unexplained("while node %s prepared the start, before it asked for the image")
	case control.PartLaterStep, control.PartSubsetStep:
		if measured(e.longest.Record).LaterHelper.Seconds() >= enough*e.longest.laterSteps() {
			return slowHelper(" in later steps")
		}
		return e.unexplained("before the agent of node %s got the requests of later steps")
	case control.PartRendezvous:
		return e.rendezvous(seconds)
	case control.PartOtherTask:
		return e.otherTask(seconds)
	case control.PartCopy:
		return Delay{Kind: causePull, Cause: "the job's pull copied the image from Apptainer's cache", Remedy: e.pullFirst()}
	case control.PartPull:
		return e.pulling(seconds)
	case phaseRetry:
		return e.failure()
	case phaseResolve:
		return e.resolving(seconds)
	case phaseIndex:
		return e.indexing(seconds)
	case phaseChecks:
		return e.unexplained("between indexing and mounting on node %s")
	case phaseMount:
		return e.mounting()
	case phaseDownload:
		return e.downloading(seconds)
	}
	return e.unexplained("before a container started on node %s")
}

func slowHelper(when string) Delay {
	return Delay{Kind: causeHelper, Cause: "your credential helper was slow" + when, Remedy: "have it cache its token, or store the credentials in your auth file"}
}

// absentNodes is part of the HostState.Fallback of a start that only some of a step's nodes have shared.
const absentNodes = "nodes met to share"

// failedAgent is part of the HostState.Fallback of a start that has gone on without its node's agent.
const failedAgent = "agent did not provide it"

func (e explainer) rendezvous(seconds float64) Delay {
	node := e.longest.State.Host
	cameLate := func(v *visit) bool { return time.Duration(v.start-e.longest.start).Seconds() >= enough*seconds }
	heldUp := e.slowToPrepare(seconds)
	switch {
	case heldUp != "" && heldUp != node:
		return Delay{
			Kind: causeLateNode, Cause: fmt.Sprintf("node %s waited for node %s, which was slow to prepare its start", node, heldUp),
			Remedy: e.by.aboutNode(CauseUnknown, heldUp),
		}
	case heldUp == node:
		return Delay{
			Kind: causeLateNode, Cause: fmt.Sprintf("node %s was slow to prepare its start, and then waited in vain for the job's other nodes", node),
			Remedy: e.by.aboutNode(CauseUnknown, node),
		}
	case slices.ContainsFunc(e.run, cameLate):
		return Delay{
			Kind: causeLateNode, Cause: fmt.Sprintf("node %s waited for a late node of the step, to share the download", node),
			Remedy: "start the container on all nodes together, or set MUSTER_RUN_SHARE=false so that they do not wait",
		}
	case len(e.run) == 1 && strings.Contains(e.longest.State.Fallback, failedAgent):
		return Delay{
			Kind: causeAgent, Cause: fmt.Sprintf("node %s waited in vain for the job's other nodes, after its agent had failed", node),
			Remedy: "ask the administrator to run 'muster doctor' on node " + node,
		}
	case len(e.run) == 1 || strings.Contains(e.longest.State.Fallback, absentNodes):
		return Delay{
			Kind: causeNoPeers, Cause: fmt.Sprintf("node %s waited in vain for the job's other nodes", node),
			Remedy: "start the container on all nodes together, and allow TCP ports 20000-31999 between them; " +
				"or set MUSTER_RUN_SHARE=false so that they do not wait",
		}
	}
	return e.unexplained("while node %s met the step's other nodes")
}

// slowToPrepare returns the node of the same launch whose setup explains a rendezvous of some seconds, or "".
func (e explainer) slowToPrepare(seconds float64) string {
	inLaunch := slices.DeleteFunc(e.witnesses(), func(v *visit) bool {
		isInOtherLaunch := v.Launch == "" || v.Launch != e.longest.Launch
		return isInOtherLaunch && v.ID != e.longest.ID
	})
	// Two nodes that are waiting at the same time meet, unless there is a firewall, or the others have met earlier and are gone.
	met := func(v *visit) bool { return v.Nodes > 1 && !v.WaitOnly && v.isReady() && v.ID != e.longest.ID }
	someMet := slices.ContainsFunc(inLaunch, met)
	missedAnother := func(waiter *visit) bool {
		return slices.ContainsFunc(inLaunch, func(v *visit) bool {
			both, _ := interval.Split(v.rendezvous, waiter.rendezvous)
			couldBeMet := !someMet || met(v)
			return couldBeMet && v.ID != waiter.ID && v.State.Host != waiter.State.Host && length(both) >= enough*seconds
		})
	}
	cameTooLate := func(slow, waiter *visit) bool {
		extra := slow.phases[control.PartSetup] - waiter.phases[control.PartSetup]
		lateness := extra + time.Duration(slow.start-waiter.start).Seconds()
		return extra >= enough*seconds && lateness >= (1-noticeable)*waiter.phases[control.PartRendezvous]
	}
	bySetup := func(a, b *visit) int { return cmp.Compare(a.phases[control.PartSetup], b.phases[control.PartSetup]) }
	slowest, quickest := slices.MaxFunc(inLaunch, bySetup), slices.MinFunc(inLaunch, bySetup)
	switch {
	case missedAnother(e.longest):
	case cameTooLate(e.longest, quickest) && !missedAnother(quickest):
		return e.longest.State.Host
	case cameTooLate(slowest, e.longest):
		return slowest.State.Host
	}
	return ""
}

// unexplained says only when time passed. The format has a verb for the node.
func (e explainer) unexplained(format string) Delay {
	return Delay{Kind: CauseUnknown, Cause: "unexplained, " + fmt.Sprintf(format, e.longest.State.Host), Remedy: e.by.inspect()}
}

func (e explainer) failure() Delay {
	failure := e.longest.failure
	if failure.Text == "" {
		return e.unexplained("in attempts that node %s had to repeat")
	}
	d := Delay{Kind: causeFailure, Cause: fmt.Sprintf("attempts failed (%.300s)", failure.Text), Remedy: "correct that error, or pass it on to the administrator"}
	askedOrigin := e.most(func(v *visit) float64 { w := measured(v.Record); return (w.Resolving + w.Fetching).Seconds() }) > 0
	if failure.Code == control.CodeUnreachable && askedOrigin {
		d.Kind, d.Remedy = CauseOrigin, e.slowOriginRemedy()
	}
	return d
}

func (e explainer) resolving(seconds float64) Delay {
	source := originOf(e.r.Image)
	smallLayers := e.most(func(v *visit) float64 { p, _ := v.State.Part("small layers"); return (p.End - p.Start).Seconds() })
	retried := slices.MaxFunc(e.witnesses(), func(a, b *visit) int { return cmp.Compare(measured(a.Record).FailedAt, measured(b.Record).FailedAt) })
	// A resolver also writes to its cache, and that time is part of what it has measured.
	stalled := slices.IndexFunc(e.witnesses(), func(v *visit) bool {
		wroteSlowly := onDisk(v.Work) >= enough*seconds && rate(v.Work.Written, onDisk(v.Work)) < slowestIndexing
		return wroteSlowly && measured(v.Record).Resolving.Seconds() >= enough*seconds
	})
	// A pause also makes the requests time out that were open then.
	paused := slices.IndexFunc(e.witnesses(), func(v *visit) bool {
		wasNeeded := v == e.longest || measured(v.Record).Resolving.Seconds() >= enough*seconds
		return wasNeeded && pausedIn(phaseResolve, v.Work) >= enough*seconds
	})
	switch {
	case paused >= 0:
		v := e.witnesses()[paused]
		return e.pausedDelay(Host{Host: v.State.Host, Work: v.Work})
	case measured(retried.Record).FailedAt.Seconds() >= enough*seconds:
		return Delay{Kind: CauseOrigin, Cause: fmt.Sprintf("attempts failed (%.300s)", retried.failure.Text), Remedy: e.slowOriginRemedy()}
	case slices.ContainsFunc(e.run, func(v *visit) bool { return v.State.Offline }):
		return Delay{Kind: CauseOrigin, Cause: "the registry was unavailable or too slow, so the version that was resolved before was started", Remedy: slowSourceRemedy(source)}
	case e.most(func(v *visit) float64 { return (measured(v.Record).Resolving - v.Work.PausedResolving).Seconds() }) < enough*seconds:
		d := e.unexplained("while node %s waited for the image to be resolved")
		if len(e.run) > 1 { // another node may have held it up
			d.Cause = "unexplained, while the nodes waited for the image to be resolved"
		}
		return d
	case stalled >= 0:
		d := e.unexplained("while node %s waited for the image to be resolved")
		d.Cause += "; during the start, " + slowDiskCause(e.witnesses()[stalled].State.Host)
		d.Remedy = remedies[CauseDisk]
		return d
	case isFile(e.r.Image):
		return Delay{Kind: CauseOrigin, Cause: "the image was slow to list or read", Remedy: slowSourceRemedy(source) + ", or use a registry"}
	case smallLayers >= enough*seconds:
		return Delay{
			Phase: phaseIndex, Kind: CauseOrigin, Remedy: e.slowOriginRemedy(),
			Cause: "the registry was slow to send the small layers that are needed to mount the image" + e.aboutOrigin(untilReady(e.r.Hosts)),
		}
	}
	cause := "the registry was slow to resolve the image"
	isLookup := func(p control.Phase) bool { return p.Name == control.PartResolve && p.End > p.Start }
	if e.by.agentless || slices.ContainsFunc(measured(e.longest.Record).Spans, isLookup) { // only agents record failed requests
		cause += ", or unavailable" + e.unlessLocal()
	} else { // one node asks for all, also for the index
		resolver := slices.MaxFunc(e.witnesses(), func(a, b *visit) int { return cmp.Compare(measured(a.Record).Resolving, measured(b.Record).Resolving) })
		cause += ", unless the link of node " + resolver.State.Host + " was slow"
	}
	return Delay{Kind: CauseOrigin, Cause: cause, Remedy: slowSourceRemedy(source)}
}

func (e explainer) pullFirst() string {
	return fmt.Sprintf("run 'muster pull %s' before you submit the job, and let the job start that file", shellWord(e.r.Image))
}

func (e explainer) otherTask(seconds float64) Delay {
	d := Delay{Kind: causePull, Cause: "another task was still downloading or converting the image", Remedy: e.pullFirst()}
	if limit, found := e.bottleneck(seconds); found {
		d.Cause += ", and " + limit.Cause
	}
	return d
}

func (e explainer) pulling(seconds float64) Delay {
	d := Delay{Kind: causePull, Cause: "the job pulled the whole image and converted it to a file", Remedy: e.pullFirst()}
	if idle := measured(e.longest.Record).IdleNodes; idle > 0 {
		d.Cause += fmt.Sprintf(" while it had %d nodes", idle+1)
	}
	if limit, found := e.bottleneck(seconds); found {
		d.Cause += ", and " + limit.Cause
	}
	return d
}

func (e explainer) mounting() Delay {
	if v := e.longest; v.Work.Busy >= busyHost {
		cause := fmt.Sprintf("node %s had to mount the image while its CPUs were %.0f %% busy", v.State.Host, 100*v.Work.Busy)
		return Delay{Kind: CauseCPU, Cause: cause, Remedy: remedies[CauseCPU]}
	}
	d := e.unexplained("while node %s mounted the image")
	if !e.by.agentless {
		d.Remedy += ", who can keep mounts between jobs with agent.spare"
	}
	return d
}

func (e explainer) downloading(seconds float64) Delay {
	d, found := e.bottleneck(seconds)
	if found {
		d.Cause = fmt.Sprintf("the job waited for the download, and %s", d.Cause)
	} else {
		d = e.unexplained("while node %s downloaded and verified the image")
		d.Remedy = e.by.prestage(e.r.Image)
	}
	if level(e.r.Asked) > 0 {
		option := cmp.Or(e.by.readyOption(control.Mounted), "--ready mounted")
		d.Remedy += fmt.Sprintf("; with '%s', the job does not wait until the image is %s", option, e.r.Asked)
		if e.by.scheduler == "slurm" && e.by.mounted && e.r.Asked == control.Complete {
			d.Remedy += ", except to save a container"
		}
	}
	return d
}

func (e explainer) most(measure func(*visit) float64) (most float64) {
	for _, v := range e.witnesses() {
		most = max(most, measure(v))
	}
	return most
}

func (e explainer) slowOriginRemedy() string {
	return slowSourceRemedy(originOf(e.r.Image)) + ", or " + e.by.prestage(e.r.Image)
}
