package open

import (
	"cmp"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/open/jobswarm"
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
		var w control.StartWait
		if part == control.PartResolve {
			w.Resolving = r.State.Took
		}
		r.StartWait, r.Work = s.waitAfter(earlier, w, last, r.State.Took), s.work.ofStart(r.State.Took, w.Resolving)
		return []control.Record{r}
	})
}

// endCheckpoint is called after the start's own record, if any, has been saved. goesOn says that the caller has another way after an error.
func (s *soloRecord) endCheckpoint(err error, goesOn bool) {
	s.work.endStart()
	switch wasCancelled := s.record.State.Over; {
	case err == nil:
		go s.Checkpoint.Stop()
	case goesOn && !wasCancelled:
		s.Checkpoint.Finish(func(state *control.HostState) {
			jobswarm.MarkMounted(state)
			state.Fallback = "the start went on without sharing the image: " + err.Error()
		})
	default:
		s.Checkpoint.Finish(func(state *control.HostState) { jobswarm.MarkFailed(state, err, wasCancelled) })
	}
}

// leaveToAgent keeps the checkpoint from saving a wait that the node's agent records. s may be nil.
func (s *soloRecord) leaveToAgent() {
	if s != nil {
		s.Checkpoint.Follow(s.Launch, nil)
	}
}
