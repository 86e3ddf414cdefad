package jobswarm

import (
	"time"

	"github.com/muster-hpc/muster/agent/control"
)

// An OwnStart is a container's attempt to start from its node's cache, while Join runs in the background.
type OwnStart struct {
	ended chan struct{}
	began time.Time
	wait  *control.StartWait
}

// NewOwnStart returns an attempt that is in progress.
func NewOwnStart() *OwnStart { return &OwnStart{ended: make(chan struct{})} }

// Succeed ends the attempt with what the container has waited since some time.
func (o *OwnStart) Succeed(began time.Time, wait control.StartWait) {
	o.began, o.wait = began, &wait
	close(o.ended)
}

// Fail ends the attempt. The container then waits for Join.
func (o *OwnStart) Fail() { close(o.ended) }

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

// succeeds waits for the end of the attempt, if there is one.
func (o *OwnStart) succeeds() bool {
	if o == nil {
		return false
	}
	<-o.ended
	return o.wait != nil
}

// replaceWait gives a member's record the wait of an attempt that has succeeded.
func (o *OwnStart) replaceWait(r control.Record) control.Record {
	r = extendBack(r, r.Began.Sub(o.began))
	r.StartWait = o.wait
	return r
}
