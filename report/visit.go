package report

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/internal/interval"
	"github.com/muster-hpc/muster/ztoc"
)

// The job names under which agents record their own stages, and containerd's.
const (
	prestageJob   = "prestage"
	containerdJob = "containerd"
)

const (
	// runGap separates two runs of a stage from one run with late nodes.
	runGap = 15 * time.Minute
	// A request retries a failed one if it follows within these times. Hooks pause for 5 s, and kubelet for up to 5 minutes.
	retryGap        = 10 * time.Second
	kubeletRetryGap = 6 * time.Minute
)

// A span is a period of time, in nanoseconds since the Unix epoch.
type span = ztoc.Range

func instant(t time.Time) int64 { return int64(min(max(t.Sub(time.Unix(0, 0)), 0), 200*maxOffset)) }

func length(spans []span) (seconds float64) {
	for _, s := range spans {
		seconds += time.Duration(s.Len()).Seconds()
	}
	return seconds
}

// A visit is one node's part in one run of a stage: its last attempt, and the failed attempts before that.
type visit struct {
	control.Record // of the last attempt, with the bytes and reads of all

	asked      bool  // false if only the scheduler or a peer has requested the image
	start, end int64 // of the first and the last wait
	readyAt    int64 // like end, without the waits of later steps
	released   int64
	own        []span             // sorted and disjoint
	unshared   []span             // the part of own for which the run's other nodes did not wait
	rendezvous []span             // the part of own in which the node waited to meet others
	phases     map[string]float64 // the seconds of own
	failure    control.Error      // of the last attempt that failed

	share   control.WaitShare // what needs no further division
	divided []span            // the part of own that share covers
	reading []span            // the reads that share does not cover

	timedReads []span // when reads have waited, as far as the records say; sorted and disjoint

	cost    struct{ start, forPeer, reads, forPeersReads float64 } // seconds, set by charge
	needed  int64                                                  // bytes, set by countNeeded
	wasCold bool                                                   // set by markCold
}

func newVisit(c control.Record) *visit {
	began := instant(c.Began)
	v := &visit{Record: c, start: began, end: began, readyAt: began, released: math.MaxInt64, phases: map[string]float64{}}
	waits := Waits(c)
	slices.SortStableFunc(waits, func(a, b control.Phase) int { return cmp.Compare(a.Start, b.Start) })
	if len(waits) > 0 {
		v.asked, v.start, v.end = true, began+int64(waits[0].Start), began+int64(waits[0].Start)
		v.readyAt = v.end
	}
	for _, w := range waits {
		v.addWait(w.Name, span{Start: began + int64(w.Start), End: began + int64(w.End)})
	}
	if released := measured(c).Released; released > 0 {
		v.released = began + int64(min(released, maxOffset))
	}
	v.takeShare()
	v.timedReads = timedReadsOf(c)
	v.failure.Text = measured(c).Failure
	if hasFailed(c) {
		v.failure = control.Error{Text: c.State.Error, Code: c.State.Code}
	}
	if c.Asked == podsRunning { // a pod starts before it needs its images
		v.start = began
	}
	return v
}

// timedReadsOf returns the periods of a record's reads. If their list is full, the others are taken to follow the last one.
func timedReadsOf(c control.Record) (reads []span) {
	at := func(offset time.Duration) int64 { return instant(c.Began) + int64(min(max(offset, 0), maxOffset)) }
	omitted := c.Waits.Reads
	for _, p := range measured(c).Reads {
		if s := (span{Start: at(p.Start), End: at(p.End)}); !s.Empty() {
			reads, omitted = append(reads, s), omitted-time.Duration(s.Len())
		}
	}
	if len(reads) >= control.MaxReadPeriods {
		reads[len(reads)-1].End += int64(min(max(omitted, 0), maxOffset))
	}
	return interval.Union(reads)
}

// takeShare notes which waits of the visit's record are still to be divided with others.
func (v *visit) takeShare() {
	reads := min(max(v.Waits.Reads, 0), maxOffset)
	switch {
	case v.Share != nil:
		v.share, v.divided = control.WaitShare{Start: max(v.Share.Start, 0), Reads: max(v.Share.Reads, 0)}, slices.Clone(v.own)
	case v.Waits.Until > 0 && reads > 0:
		end := instant(v.Began.Add(v.Waits.Until))
		v.reading = []span{{Start: end - int64(reads), End: end}}
	default: // it is not known when the reads waited
		v.share.Reads = reads
	}
}

// activePeriod returns about when a visit was waiting, for its start and in reads.
func (v *visit) activePeriod() span {
	return span{Start: v.start, End: v.readyAt + int64(min(max(v.Waits.Reads, 0), maxOffset))}
}

// overlaps reports whether two visits were waiting at about the same time.
func (v *visit) overlaps(other *visit) bool {
	a, b := v.activePeriod(), other.activePeriod()
	return a.Start < b.End && b.Start < a.End
}

// addWait adds the part of s that follows the visit's earlier waits.
func (v *visit) addWait(phase string, s span) {
	s.Start = max(s.Start, v.end)
	if s.End > s.Start {
		v.phases[phase] += length([]span{s})
		v.own, v.end = interval.Union(append(v.own, s)), s.End
		if phase == control.PartRendezvous {
			v.rendezvous = append(v.rendezvous, s)
		}
		switch phase {
		case control.PartSubsetStep:
			v.unshared = interval.Union(append(v.unshared, s))
		case control.PartLaterStep:
		default:
			v.readyAt = s.End
		}
	}
}

func (v *visit) isReady() bool { return v.State.Phase == control.PhaseDone }

// smallLayer is the size below which a layer gets no index, and is fetched whole.
const smallLayer = 4 << 20

// awaitedWholeImage reports whether the layers without an index were about all of the download.
func (v *visit) awaitedWholeImage() bool {
	complete, isComplete := v.State.At(control.PointReady + string(control.Complete))
	hasOnlySmallLayers := v.Asked == control.Mounted && v.Layers > 0 && v.State.Total/int64(v.Layers) < smallLayer && 2*v.received() > v.State.Total
	lacksIndex := measured(v.Record).Unindexed != "" || hasOnlySmallLayers
	return lacksIndex && isComplete && complete <= v.State.Took*5/4
}

// awaitedOnlyAPart reports whether a node's start and reads have taken clearly less time than its download, which may not have ended.
func (v *visit) awaitedOnlyAPart() bool {
	complete, isComplete := v.State.At(control.PointReady + string(control.Complete))
	mayStartEarly := v.Asked == control.Mounted || v.Asked == control.Warm
	outlastedWaits := !isComplete || complete > (v.State.Took+v.Waits.Reads)*5/4
	return mayStartEarly && v.isCold() && outlastedWaits
}

func (v *visit) reads() float64 { return max(v.Waits.Reads, 0).Seconds() }

// waitedLongForData reports whether reads, or a layer without an index, have made a visit slow.
func (v *visit) waitedLongForData() bool {
	waitedForLayer := measured(v.Record).Unindexed != "" && v.took() >= slowStart
	return waitedForLayer || v.reads() >= slowStart
}

// noticeableDelay returns the seconds from which a delay distorts the time of a visit's download.
func (v *visit) noticeableDelay() float64 { return max(slowStart, (v.took()+v.reads())/10) }

// readSpans returns when the visit's reads waited. If that is not known, they are taken to follow the start.
func (v *visit) readSpans() []span {
	if len(v.timedReads) > 0 {
		return slices.Clone(v.timedReads)
	}
	reads := int64(min(v.Waits.Reads, maxOffset))
	if len(v.reading) > 0 || reads <= 0 {
		return interval.Union(slices.Clone(v.reading))
	}
	return []span{{Start: v.readyAt, End: v.readyAt + reads}}
}

// took is the node's time until it was ready or had failed.
func (v *visit) took() float64 {
	if !v.asked && v.Job != prestageJob {
		return 0
	}
	if !v.asked || v.Asked == podsRunning {
		return v.State.Took.Seconds()
	}
	return length(v.own) - v.laterSteps() + v.unwaited()
}

// laterSteps returns the seconds that steps have waited although the image was ready.
func (v *visit) laterSteps() float64 {
	return v.phases[control.PartLaterStep] + v.phases[control.PartSubsetStep]
}

// unwaited returns the seconds in which the job did something else after its prolog's deadline, until the image was mounted. A higher
// readiness does not count, because a later step may have asked for it.
func (v *visit) unwaited() float64 {
	_, hadProlog := v.State.Part(control.PartProlog)
	mounted, wasMounted := v.State.At(control.PointReady + string(control.Mounted))
	if !hadProlog || !wasMounted || !v.asked {
		return 0
	}
	return max(0, time.Duration(instant(v.Began.Add(mounted))-v.start).Seconds()-length(v.own)+v.laterSteps())
}

// isRetriedBy reports whether the job went on waiting between v and the node's next visit. ends are when the job has
// ended, which only the nodes that were still waiting or had failed record.
func (v *visit) isRetriedBy(next *visit, ends []int64) bool {
	gap := retryGap
	if v.Job == containerdJob {
		gap = kubeletRetryGap
	}
	endedBetween := slices.ContainsFunc(ends, func(end int64) bool { return v.start < end && end <= next.start })
	wasEnded := v.State.Over || endedBetween || v.Agentless // which has one record for each run
	wasRequeued := wasEnded && v.Job != containerdJob
	return !v.isReady() && !wasRequeued && next.start-v.end <= int64(gap)
}

// addRetry makes next the visit's last attempt.
func (v *visit) addRetry(next *visit) {
	began, earlier := instant(next.Began), v.Record
	v.addWait(phaseRetry, span{Start: v.end, End: max(began, next.start)})
	for _, w := range Waits(next.Record) {
		v.addWait(w.Name, span{Start: began + int64(w.Start), End: began + int64(w.End)})
	}
	v.Record, v.released = next.Record, next.released
	if hasFailed(next.Record) || v.failure.Text == "" {
		v.failure = next.failure
	}
	v.State.Bytes, v.State.Sent = v.State.Bytes.Add(earlier.State.Bytes), v.State.Sent+earlier.State.Sent
	v.Work.OriginLater += earlier.State.Bytes.Origin // Work covers only the last attempt
	v.Waits.Reads += earlier.Waits.Reads
	v.share.Start, v.share.Reads = v.share.Start+next.share.Start, v.share.Reads+next.share.Reads
	v.divided, v.reading = append(v.divided, next.divided...), append(v.reading, next.reading...)
	v.timedReads = interval.Union(append(v.timedReads, next.timedReads...))
	if !hasFailed(earlier) { // its time keeps its phases, so keep what explains them
		before, w := measured(earlier), measured(v.Record)
		w.Resolving, w.Fetching, w.FailedAt = w.Resolving+before.Resolving, w.Fetching+before.Fetching, w.FailedAt+before.FailedAt
		v.StartWait = &w
	}
	if earlier.State.Total > 0 { // the retry has found the earlier attempt's bytes in the cache
		v.State.Bytes.Store = earlier.State.Bytes.Store
	}
}

// visitsOf turns the records of one stage into visits, in the order of their starts.
func visitsOf(records []control.Record) (visits []*visit) {
	slices.SortStableFunc(records, func(a, b control.Record) int { return a.Began.Compare(b.Began) })
	last := map[string]*visit{} // by node, if a job has asked there
	beginnings := map[string][]time.Time{}
	for _, c := range records {
		beginnings[c.State.Host] = append(beginnings[c.State.Host], c.Began)
	}
	var ends []int64
	for _, c := range records {
		v := newVisit(c)
		if c.State.Over {
			ends = append(ends, v.end)
		}
		// A prolog that fails requeues the job, and the epilog then releases the stage. A stage is also released when a retry replaces
		// it, and an unfinished one when its agent stops. Neither ends the job.
		isReplaced := slices.ContainsFunc(beginnings[c.State.Host], func(t time.Time) bool { return t.After(c.Began) && instant(t) <= v.released })
		if v.asked && hasFailed(c) && measured(c).Released > 0 && !isReplaced {
			ends = append(ends, v.released)
		}
		if earlier := last[c.State.Host]; earlier != nil && v.asked && earlier.isRetriedBy(v, ends) {
			earlier.addRetry(v)
			continue
		}
		if v.asked {
			last[c.State.Host] = v
		}
		visits = append(visits, v)
	}
	// During an outage, peers start attempts that fail before this node's own retry joins them.
	visits = slices.DeleteFunc(visits, func(v *visit) bool { return !v.asked && last[v.State.Host] != nil && v.received() == 0 })
	slices.SortStableFunc(visits, func(a, b *visit) int {
		return cmp.Or(cmp.Compare(a.start, b.start), cmp.Compare(a.State.Host, b.State.Host))
	})
	return visits
}

func (v *visit) received() int64 { return v.State.Bytes.Peer + v.State.Bytes.Origin }

// runsOf splits the visits of a stage that ran several times, as that of a requeued job does.
func runsOf(visits []*visit) (runs [][]*visit) {
	var run []*visit
	seen := map[string]bool{}
	last := map[string]*visit{}
	for _, v := range visits {
		last[v.State.Host] = v
	}
	var released int64 // when the job had ended on all nodes of the run
	for _, v := range visits {
		if n := len(run); n > 0 {
			isFull := len(seen) > 0 && len(seen) == run[0].Nodes
			// A node whose agent was down has no visit in the run that it made fail.
			// But a command releases the image when it ends, which may be before another node has asked for it.
			isCommand, isRepeated := v.Launch != "" || v.WaitOnly, last[run[0].State.Host] != run[0]
			mayBeLate := isCommand && !isRepeated
			beginsNext := v.start > released && !mayBeLate
			if seen[v.State.Host] || isFull || beginsNext || v.start-run[n-1].start > int64(runGap) {
				runs, run, released = append(runs, run), nil, 0
				clear(seen)
			}
		}
		run, released = append(run, v), max(released, v.released)
		if v.asked || v.Job == prestageJob {
			seen[v.State.Host] = true
		}
	}
	if len(run) > 0 {
		runs = append(runs, run)
	}
	return runs
}
