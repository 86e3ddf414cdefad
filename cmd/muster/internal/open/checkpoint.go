package open

import (
	"cmp"
	"time"

	"github.com/muster-hpc/muster/agent/control"
)

// draft makes the checkpoint describe the attempt that begins now. For part, see endStart. s may be nil.
func (s *soloRecord) draft(part string) {
	if s == nil {
		return
	}
	before, earlier := s.record, s.sharingAttempts
	s.Checkpoint.Follow(s.Launch, func() []control.Record {
		r := before
		r.State.Phase, r.State.Ready, r.State.Took = control.PhaseWaiting, "", time.Since(r.Began)
		last := cmp.Or(part, s.unfinishedPart(r.State.Took-earlier.aloneFrom))
		r.StartWait = s.waitAfter(earlier, control.StartWait{}, last, r.State.Took)
		return []control.Record{r}
	})
}

// endCheckpoint is called after the start's own record, if any, has been saved.
func (s *soloRecord) endCheckpoint(err error) {
	if err != nil {
		s.Checkpoint.Fail(err, s.record.State.Over)
		return
	}
	s.Checkpoint.Stop()
}

// leaveToAgent keeps the checkpoint from saving a wait that the node's agent records. s may be nil.
func (s *soloRecord) leaveToAgent() {
	if s != nil {
		s.Checkpoint.Follow(s.Launch, nil)
	}
}
