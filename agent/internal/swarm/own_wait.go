package swarm

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/history"
	"github.com/muster-hpc/muster/agent/internal/swarm/progress"
	"github.com/muster-hpc/muster/internal/timeshare"
)

// OwnWait records the wait of a caller's command that stages nothing.
func (sw *Swarm) OwnWait(ctx context.Context, c control.Caller, q control.OwnWaitRequest) error {
	bounded := func(d time.Duration) time.Duration { return min(max(d, 0), progress.MaxWaited) }
	lookup := bounded(q.Stage.Waited)
	cached := lookup + bounded(q.OtherTask)
	took := cached + bounded(q.Copy)
	clock, began := history.Now(), time.Now().Add(-took).Round(0)
	q.Stage.UID, q.Stage.Here, q.Stage.Announce = -1, true, false
	request, err := sw.RequestOf(ctx, c, q.Stage)
	if err := cmp.Or(err, ctx.Err()); err != nil { // a caller that has given up keeps the record itself
		return err
	}
	var account timeshare.Account
	sw.Log.Waiting.Add(&account, took, time.Now())
	r := control.Record{
		ID: request.ID(), Job: request.Job, Image: request.Image, UID: int64(request.UID), Asked: control.Mounted, Step: request.Step,
		Hosts: recordedHosts(request), Began: began, Boot: clock.Boot, Up: max(clock.Up-took, 0), WaitOnly: true,
		State: control.HostState{Host: sw.o.Name, Phase: control.PhaseDone, Ready: control.Mounted, Took: took, Offline: q.Offline},
		Share: &control.WaitShare{Start: sw.Log.Waiting.Share(&account, true)},
		StartWait: &control.StartWait{
			Spans: []control.Phase{
				{Name: control.PartResolve, End: lookup},
				{Name: control.PartOtherTask, Start: lookup, End: cached},
				{Name: control.PartCopy, Start: cached, End: took},
			},
			IdleNodes: idleNodesOf(q.Stage), Released: took, Resolving: lookup, CredentialHelper: request.CredentialHelper,
		},
	}
	if s := &r.State; q.Unreachable != "" {
		s.Phase, s.Ready, s.Code, s.Error = control.PhaseFailed, "", control.CodeUnreachable, fmt.Sprintf("%.1000s", q.Unreachable)
	}
	return sw.History.Save(r)
}
