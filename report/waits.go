package report

import (
	"cmp"
	"time"

	"github.com/muster-hpc/muster/agent/control"
)

// The phases of a wait, as in Delay.Phase.
const (
	phaseRequest  = "request"         // before the request reached the agent
	phaseRetry    = control.PartRetry // attempts that failed, and the pauses after them
	phaseResolve  = control.PartResolve
	phaseIndex    = "index"
	phaseChecks   = "checks" // between the index and the mount
	phaseMount    = control.PartMount
	phaseDownload = control.PartDownload
	phaseRead     = "read" // after the mount
)

// maxOffset bounds the times in a record, so that a damaged record cannot make sums overflow.
const maxOffset = 366 * 24 * time.Hour

// Waits returns the periods in which a job was blocked on a record's image, relative to c.Began. Each is named after a phase of staging.
// There are none if no job has asked for the image on that node.
func Waits(c control.Record) (waits []control.Phase) {
	phases := phasesOf(c)
	for _, span := range blockedSpans(c) {
		span.Start = min(max(span.Start, -maxOffset), maxOffset)
		span.End = min(max(span.End, span.Start), maxOffset)
		if span.Name != "" || span.Start == span.End {
			waits = append(waits, span)
			continue
		}
		for _, p := range phases {
			if end := min(p.End, span.End); end > span.Start {
				waits, span.Start = append(waits, control.Phase{Name: p.Name, Start: span.Start, End: end}), end
			}
		}
	}
	return waits
}

// blockedSpans returns the recorded waits. Releases up to 0.3.0 recorded none, so their whole stage counts, from the prolog on.
func blockedSpans(c control.Record) []control.Phase {
	switch {
	case c.Job == prestageJob:
		return nil
	case c.StartWait != nil:
		return c.StartWait.Spans
	}
	prolog, _ := c.State.Part(control.PartProlog)
	return []control.Phase{{Start: max(prolog.Start, 0), End: timeUntil(c.State, c.Asked)}}
}

// phasesOf returns the name and the end of each phase. The phase that a record has not completed lasts forever.
func phasesOf(c control.Record) []control.Phase {
	if hasFailed(c) {
		return []control.Phase{{Name: phaseRetry, End: maxOffset}}
	}
	at := func(point string, otherwise time.Duration) time.Duration {
		if t, ok := c.State.At(point); ok {
			return t
		}
		return otherwise
	}
	mounted := at(control.PointReady+string(control.Mounted), maxOffset)
	indexed := at(control.PointIndexed, mounted)
	mount, _ := c.State.Part(control.PartMount)
	return []control.Phase{
		{Name: phaseRequest},
		{Name: phaseResolve, End: at(control.PointResolved, indexed)},
		{Name: phaseIndex, End: indexed},
		{Name: phaseChecks, End: cmp.Or(mount.Start, mounted)},
		{Name: phaseMount, End: mounted},
		{Name: phaseDownload, End: maxOffset},
	}
}

// hasFailed reports whether a record is that of a failed attempt. A job that the scheduler has cancelled did not fail.
func hasFailed(c control.Record) bool { return c.State.Phase == control.PhaseFailed && !c.State.Over }

// timeUntil is a node's time to a readiness. When a job is staged again for a higher one, nodes that have
// already reached it keep the time of the first request in Took, and the others do not.
func timeUntil(s control.HostState, ready control.Ready) time.Duration {
	var reached time.Duration
	for _, r := range levels[level(ready):] {
		if t, ok := s.At(control.PointReady + string(r)); ok && (reached == 0 || t < reached) {
			reached = t
		}
	}
	return max(s.Took, reached)
}

// measured returns a record's StartWait, or what an earlier release has recorded of it.
func measured(c control.Record) control.StartWait {
	if c.StartWait != nil {
		return *c.StartWait
	}
	w := control.StartWait{Fetching: c.Work.Origin}
	if _, built := c.State.Part("index"); built {
		w.Unindexed = c.Image
	}
	return w
}
