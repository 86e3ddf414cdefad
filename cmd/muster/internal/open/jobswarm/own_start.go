package jobswarm

import (
	"time"

	"github.com/muster-hpc/muster/agent/control"
)

// An OwnStart is a container's attempt to start from its node's cache, while Join runs in the background.
type OwnStart struct {
	began time.Time
	ended chan struct{}
	took  time.Duration      // if it has failed
	wait  *control.StartWait // if it has succeeded
}

// NewOwnStart returns an attempt that begins now.
func NewOwnStart() *OwnStart { return &OwnStart{began: time.Now(), ended: make(chan struct{})} }

// Succeed ends the attempt with what the container has waited since some time. The part before the attempt is in launch.Waited.
func (o *OwnStart) Succeed(since time.Time, wait control.StartWait) {
	before := max(0, o.began.Sub(since))
	wait.Spans, wait.Resolving = shift(wait.Spans, -before), max(0, wait.Resolving-before)
	for i, span := range wait.Spans {
		wait.Spans[i].Start, wait.Spans[i].End = max(0, span.Start), max(0, span.End)
	}
	o.wait = &wait
	close(o.ended)
}

// Fail ends the attempt. The container then waits for Join.
func (o *OwnStart) Fail() {
	o.took = time.Since(o.began)
	close(o.ended)
}

// mayBypassJoin reports whether there is an attempt, and it has not failed.
func (o *OwnStart) mayBypassJoin() bool {
	if o == nil {
		return false
	}
	select {
	case <-o.ended:
		return o.wait != nil
	default:
		return true
	}
}

// addTo waits for the end of the attempt, and makes a member's record begin with it. After a success, the container has waited for nothing else.
func (o *OwnStart) addTo(r control.Record) control.Record {
	<-o.ended
	met := r.Began.Sub(o.began)
	r = extendBack(r, met)
	if o.wait != nil {
		r.StartWait = o.wait
		return r
	}
	w := *r.StartWait
	earlier := []control.Phase{{Name: control.PartRetry, End: o.took}, {Name: control.PartRendezvous, Start: min(o.took, met), End: met}}
	w.Spans, w.Reads = append(earlier, shift(w.Spans, met)...), shift(w.Reads, met)
	r.StartWait = &w
	return r
}
